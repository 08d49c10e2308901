"""Writes the records of buckets, access keys and webhooks, so that the catalog on the disks follows."""

from collections.abc import Sequence

from plasmacloud.client import Client, ClientError, Txn
from plasmacloud.client.ops import Compare, Delete, Op, Put
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.metadata import entries
from plasmacloud.lightningstor.metadata.limits import Safeguards, check_hold, is_out_of_space


async def write_settings(
    client: Client, compares: Sequence[Compare], ops: Sequence[Op], safeguards: Safeguards | None = None
) -> bool:
    """Run a transaction, and return whether its comparisons held. Raises `S3Error` and `ClientError`.

    Without ``safeguards``, the leader copies the change to the disks within a second.
    """
    if safeguards is not None:
        await safeguards.confirm()
    state = records.decode_state((await client.get(records.CATALOG)).first)
    check_hold(state)
    gone = [entries.entry_key(op.key) for op in ops if isinstance(op, Delete) and op.key.startswith(entries.SETTINGS)]
    everything = [*ops, *(entries.bookkeeping(records.OPERATOR, gone) if state.enabled else ())]
    try:
        done = await client.txn(Txn().when(*compares).then(*everything))
    except ClientError as error:
        if not is_out_of_space(error) or any(isinstance(op, Put) for op in ops):
            raise
        done = await client.txn(Txn().when(*compares).then(*(everything := list(ops))))
    if done.succeeded and state.enabled and safeguards is not None:
        written = await safeguards.copies.write(entries.entries_of(everything, gone, state.base + done.header.revision))
        if not written and safeguards.copies.has_majority() and not gone:
            raise S3Error("InternalError", "the change was made, but too few disks recorded it; retry it")
    return done.succeeded

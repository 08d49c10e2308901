"""A separate metadata store. The cluster's main store then holds a link to it, and a copy of the state for display."""

import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.client import Client, ClientError, Txn, delete, mod_revision, put
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.health import ObjectHealth, object_health
from plasmacloud.lightningstor.layout import DiskLayout
from plasmacloud.lightningstor.records import StoreLink

Connect = Callable[[Sequence[str]], Client]
"""Creates a client for other endpoints, with the credentials of the main store."""
_SHOWN: Final = (records.DISKS, records.HEALING, records.REPLICATION)


@contextlib.asynccontextmanager
async def metadata_store(main: Client, connect: Connect) -> AsyncIterator[Client]:
    """Yield a client of the store that holds the metadata, which is ``main`` unless that links to another."""
    if (link := await _read_link(main)) is None:
        yield main
        return
    async with connect(link.endpoints) as client:
        yield client


async def link_store(main: Client, connect: Connect, endpoints: Sequence[str]) -> None:
    """Point all servers and commands to a separate store. Raises `ConfigError` and `ClientError`."""
    link = await _read_link(main)
    if link is not None and link.endpoints == list(endpoints):
        return
    async with connect(endpoints) as other:
        if (await other.get(records.STORE)).header.cluster_id == (await main.get(records.STORE)).header.cluster_id:
            probe = (await main.put(records.HEAL_WANTED)).header.revision  # two clusters may share an ID
            if [kv.mod_revision for kv in await other.get(records.HEAL_WANTED)] == [probe]:
                raise ConfigError("--metadata-endpoints names the main store", hint="omit it, or name another store")
    layout = DiskLayout({kv.key.decode(): kv for kv in await main.get(records.CLUSTER, prefix=True)})
    if link is None and layout.disks and not (layout.healing.last and layout.healing.last.cataloged):
        raise ConfigError(
            "the metadata cannot move before the disks have a complete copy of it",
            hint="start all servers without --metadata-endpoints, and run: plasma s3 heal",
        )
    link = StoreLink(endpoints=list(endpoints), after_0_3=link is None or link.after_0_3)
    await main.put(records.STORE, msgspec.json.encode(link))


async def publish_state(main: Client, metadata: Client) -> None:
    """Copy the disks, the healing progress and the verdict to the main store, for `plasma status` and the console."""
    shown = {kv.key.decode(): kv for kv in await main.get(records.CLUSTER, prefix=True)}
    if (link := DiskLayout(shown).link) is None:
        return
    wanted = {key: kv.value for key, kv in shown.items() if key.startswith(_SHOWN)}
    try:
        view = {kv.key.decode(): kv for kv in await metadata.get(records.CLUSTER, prefix=True)}
    except ClientError:
        health = ObjectHealth(False, False, f"The metadata store at {', '.join(link.endpoints)} does not answer")
    else:
        health = object_health(DiskLayout(view))
        wanted = {key: kv.value for key, kv in view.items() if key.startswith(_SHOWN)}
        if health.safe and (down := await _members_down(metadata)):
            health = ObjectHealth(False, True, f"Objects are served, but their metadata store {down}")
    for key in shown.keys() - wanted.keys():
        if key.startswith(_SHOWN):
            await main.txn(Txn().then(delete(key)))
    for key, value in wanted.items():
        if key not in shown or shown[key].value != value:
            await main.put(key, value)
    if (now := msgspec.structs.replace(link, **health._asdict())) != link:
        unchanged = mod_revision(records.STORE) == shown[records.STORE].mod_revision
        await main.txn(Txn().when(unchanged).then(put(records.STORE, rewrite(shown[records.STORE], now))))


async def _members_down(metadata: Client) -> str:
    """Say why the store cannot lose a member, or return "" if it can."""
    voters = [member for member in (await metadata.member_list()).members if not member.is_learner]
    answering = set()
    for endpoint in metadata.endpoints:
        with contextlib.suppress(ClientError):
            answering.add((await metadata.status(endpoint, timeout=1.0)).header.member_id)
    if len(answering) - 1 > len(voters) // 2:
        return ""
    return f"cannot lose a member: {len(answering)} of {len(voters)} answer"


async def _read_link(main: Client) -> StoreLink | None:
    found = (await main.get(records.STORE)).first
    return None if found is None else msgspec.json.decode(found.value, type=StoreLink)

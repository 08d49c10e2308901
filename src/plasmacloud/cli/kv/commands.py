"""`plasma kv`: put, get, del, txn and compact. `watch` and `lease` are in separate modules."""

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ExitCode
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.options import EXISTING_FILE, option
from plasmacloud.cli.common.output import emit, on_terminal, print_result, printable, raw, readable
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.cli.kv.formatting import (
    KEY,
    check_range,
    header_fields,
    key_value_fields,
    kv_table,
    parse_lease,
    range_options,
)
from plasmacloud.operations.task_recording import recording_in_cloud

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.client.types import Header, KeyValue, OpResult, RangeResult, TxnResult

REVISION = click.IntRange(min=1)


@click.group(
    cls=LazyGroup,
    lazy={
        "watch": Lazy("plasmacloud.cli.kv.watch:watch", "Print changes to KEY as they happen."),
        "lease": Lazy("plasmacloud.cli.kv.lease:lease", "Manage leases, which delete their keys when they expire."),
    },
    epilog=examples("plasma kv put greeting hello", "plasma kv get greeting", "plasma kv get --prefix /config/"),
)
def kv() -> None:
    """Read and write keys in the replicated store (ChainFire or etcd).

    Keys and values are bytes. Data that is not UTF-8 is escaped in tables and shown as {"base64": "…"} in JSON and
    YAML.
    """


@kv.command(
    epilog=examples(
        "plasma kv put greeting hello",
        "plasma kv put motd --file motd.txt",
        "date | plasma kv put now -",
        "plasma kv put greeting 'good bye' --prev-kv -o json",
    )
)
@click.argument("key", type=KEY)
@click.argument("value", required=False)
@option("--file", type=EXISTING_FILE, help="Take the value from a file.")
@click.option("--lease", metavar="ID", default="0", help="Attach to this lease (hexadecimal).")
@option("--prev-kv", is_flag=True, help="Show the previous value.")
@cluster_command
def put(settings: Settings, key: bytes, value: str | None, file: Path | None, lease: str, prev_kv: bool) -> None:
    """Set KEY to VALUE. If VALUE is -, the exact bytes of standard input are used."""
    if (value is None) == (file is None):
        raise click.UsageError("give the value once: as an argument, - for standard input, or --file")
    data = file.read_bytes() if file is not None else _value(value)
    result = settings.run(lambda client: client.put(key, data, lease=parse_lease(lease), prev_kv=prev_kv))
    if settings.output != "table":
        emit(_op_result(result, prev_kv=prev_kv), settings.output)
        return
    click.echo(f"OK (revision {result.header.revision})")
    if result.prev_kv is not None:
        kv_table([result.prev_kv])


def _value(value: str | None) -> bytes:
    assert value is not None
    return sys.stdin.buffer.read() if value == "-" else os.fsencode(value)


@kv.command(
    epilog=examples(
        "plasma kv get greeting",
        "plasma kv get greeting --print-value-only > greeting.txt",
        "plasma kv get --prefix /config/ --keys-only",
        "plasma kv get --prefix '' --count-only                     # how many keys there are",
        "plasma kv get a m                                          # from a up to, not including, m",
        "plasma kv get greeting --rev 7                             # as it was at revision 7",
        "plasma kv get --prefix /log/ --sort-by mod --order descend --limit 10",
    )
)
@range_options
@option("--limit", type=click.IntRange(min=0), default=0, help="Return at most this many keys.")
@option("--rev", type=REVISION, help="Read as of this revision.")
@option("--sort-by", type=click.Choice(["key", "version", "create", "mod", "value"]), help="Sort the keys.")
@option("--order", type=click.Choice(["ascend", "descend"]), help="Direction of the sort.")
@option("--keys-only", is_flag=True, help="Print only the keys.")
@option("--count-only", is_flag=True, help="Print only the number of keys.")
@option("--print-value-only", is_flag=True, help="Print only the values, as raw bytes to a file or pipe.")
@option(
    "--consistency",
    type=click.Choice(["l", "s"]),
    default="l",
    help="l: linearizable, never stale; s: serializable, from one member and without a quorum.",
)
@cluster_command
def get(settings: Settings, rev: int | None, print_value_only: bool, consistency: str, **query: Any) -> None:
    """Print KEY, or the range from KEY up to RANGE_END. Exits with 1 if no key is found."""
    check_range(query)
    keys_only, count_only = query["keys_only"], query["count_only"]
    if keys_only + count_only + print_value_only > 1:
        raise click.UsageError("--keys-only, --count-only and --print-value-only are mutually exclusive")
    from plasmacloud.client.ops import Order, SortBy

    query |= {name: kind(query[name]) for name, kind in (("sort_by", SortBy), ("order", Order)) if query[name]}
    result = settings.run(lambda client: client.get(revision=rev or 0, serializable=consistency == "s", **query))
    if print_value_only:
        _print_values(result.kvs)
    elif settings.output != "table":
        emit(_range(result, keys_only=keys_only), settings.output)
    elif count_only:
        click.echo(result.count)
    elif result.kvs:
        kv_table(result.kvs, keys_only=keys_only)
        if result.more:
            errors.say(f"{len(result)} of {result.count} keys; raise --limit for more")
    if count_only or result.kvs:
        return
    if settings.output == "table" or print_value_only:
        is_range = query["prefix"] or query["from_key"] or query["range_end"] is not None
        what = "no key in the range" if is_range else f"no key '{printable(query['key'])}'"
        errors.say(f"{what} (revision {rev or result.header.revision})")
    click.get_current_context().exit(ExitCode.FAILED)


def _print_values(kvs: "tuple[KeyValue, ...]") -> None:
    """Print one value as its exact bytes, or several values one per line.

    On a terminal, control characters are made harmless.
    """
    if on_terminal():
        for each in kvs:
            click.echo(readable(each.value))
        return
    newline = b"\n" if len(kvs) > 1 else b""
    for each in kvs:
        raw(each.value + newline)


@kv.command(
    "del",
    epilog=examples("plasma kv del greeting", "plasma kv del --prefix /config/ --prev-kv", "plasma kv del a m -o json"),
)
@range_options
@option("--prev-kv", is_flag=True, help="Show the deleted keys and values.")
@cluster_command
def delete(settings: Settings, prev_kv: bool, **where: Any) -> None:
    """Delete KEY, or the range from KEY up to RANGE_END. It is not an error if no key matches."""
    check_range(where)
    result = settings.run(lambda client: client.delete(prev_kv=prev_kv, **where))
    if settings.output != "table":
        emit(_op_result(result, prev_kv=prev_kv), settings.output)
        return
    keys = "1 key" if result.deleted == 1 else f"{result.deleted} keys"
    click.echo(f"deleted {keys} (revision {result.header.revision})")
    if result.prev_kvs:
        kv_table(result.prev_kvs)


@kv.command(
    epilog=examples(
        "plasma kv txn <<'END'",
        'mod("lock") = "0"',
        "",
        'put lock "held by me"',
        "",
        "get lock",
        "END",
        "",
        "plasma kv txn --file swap.txn -o json",
        """echo '{"success": [{"put": {"key": "a", "value": "1"}}]}' | plasma kv txn""",
    )
)
@option("--file", type=EXISTING_FILE, help="Read the transaction from a file.")
@cluster_command
def txn(settings: Settings, file: Path | None) -> None:
    """Run a transaction read from standard input. Exits with 1 if a comparison fails.

    The input has three blocks, each ended by an empty line: the comparisons, the operations to run if all succeed, and
    the operations to run otherwise. A comparison tests the value, version, create, mod or lease of a key with =, !=, <
    or >. The operations are put KEY VALUE, get KEY and del KEY, with --prefix or --from-key for ranges. Input that
    begins with { is parsed as JSON.
    """
    from plasmacloud.cli.kv.txn_text import parse

    data = file.read_bytes() if file is not None else sys.stdin.buffer.read()
    transaction = parse(data.decode(errors="surrogateescape"))
    result = settings.run(lambda client: client.txn(transaction))
    if settings.output != "table":
        emit(_op_result(result), settings.output)
    else:
        _print_txn(result)
    if not result.succeeded:
        click.get_current_context().exit(ExitCode.FAILED)


@kv.command(epilog=examples("plasma kv compact 1200", "plasma kv compact 1200 --physical"))
@click.argument("revision", type=REVISION)
@option("--physical", is_flag=True, help="Wait until the space is released.")
@cluster_command
def compact(settings: Settings, revision: int, physical: bool) -> None:
    """Discard all history before REVISION. The latest value of every key is kept."""

    async def work(client: "Client") -> "Header":
        if not physical:  # The command does not wait, so it is no long operation.
            return (await client.compact(revision, physical=False)).header
        async with recording_in_cloud(client, "compact", "store", "cluster") as task:
            task.result = f"compacted to revision {revision}"
            return (await client.compact(revision, physical=True)).header

    result = {"header": header_fields(settings.run(work)), "compacted": revision}
    print_result(result, settings.output, f"compacted to revision {revision}")


def _print_txn(result: "TxnResult", indent: str = "") -> None:
    from plasmacloud.client.types import DeleteResult, PutResult, RangeResult

    click.echo(f"{indent}{'succeeded' if result.succeeded else 'failed'} (revision {result.header.revision})")
    for number, response in enumerate(result.responses, 1):
        head = f"{indent}{number}: "
        match response:
            case PutResult():
                click.echo(f"{head}put")
            case DeleteResult():
                click.echo(f"{head}deleted {response.deleted}")
            case RangeResult():
                click.echo(f"{head}got {response.count}")
                if response.kvs:
                    kv_table(response.kvs)
            case _:
                click.echo(f"{head}transaction")
                _print_txn(response, indent + "  ")


def _range(result: "RangeResult", *, keys_only: bool = False) -> dict[str, Any]:
    return {
        "header": header_fields(result.header),
        "kvs": [key_value_fields(kv, keys_only=keys_only) for kv in result.kvs],
        "more": result.more,
        "count": result.count,
    }


def _op_result(result: "OpResult", *, prev_kv: bool = False) -> dict[str, Any]:
    """Convert the result of any operation for JSON and YAML output."""
    from plasmacloud.client.types import DeleteResult, PutResult, RangeResult

    match result:
        case RangeResult():
            return _range(result)
        case PutResult():
            body: dict[str, Any] = {"header": header_fields(result.header)}
            if result.prev_kv is not None or prev_kv:
                body["prev_kv"] = None if result.prev_kv is None else key_value_fields(result.prev_kv)
            return body
        case DeleteResult():
            body = {"header": header_fields(result.header), "deleted": result.deleted}
            if result.prev_kvs or prev_kv:
                body["prev_kvs"] = [key_value_fields(kv) for kv in result.prev_kvs]
            return body
        case _:
            return {
                "header": header_fields(result.header),
                "succeeded": result.succeeded,
                "responses": [{_OP_NAMES[type(r).__name__]: _op_result(r)} for r in result.responses],
            }


_OP_NAMES = {"RangeResult": "get", "PutResult": "put", "DeleteResult": "delete", "TxnResult": "txn"}

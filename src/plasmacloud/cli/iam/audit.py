"""`plasma audit`: who has changed what, who was refused, and whether that log is as it was written."""

import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import click
import msgspec

from plasmacloud.base.errors import ConfigError, ExitCode, PlasmaError
from plasmacloud.cli.common.iam_session import IamClient, credentials_path, iam_command
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.common.param_type import ParamType
from plasmacloud.cli.common.settings import Duration
from plasmacloud.common.audit.chain import Broken, Verification, read
from plasmacloud.common.audit.entries import Entry, Link

_HEADER = ["WHEN", "WHO", "FROM", "SERVICE", "WHAT", "OUTCOME", "WHY"]


class _Ends(msgspec.Struct):
    log: str
    forgotten: Link
    head: Link


class _LinkType(ParamType[Link]):
    name = "number:digest"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> Link:
        """As `verify` prints it."""
        number, _, digest = str(value).partition(":")
        if not number.isdecimal() or len(digest) != 64:
            self.fail(f"{value!r} is not a head as `plasma audit verify` prints it, such as 17:3fa9…", param, ctx)
        return Link(int(number), digest)


@click.group(
    cls=LazyGroup,
    invoke_without_command=True,
    epilog=examples(
        "plasma audit --since 1h",
        "plasma audit verify                     # exit code 1, and where, if it was changed",
        "plasma audit export > audit.jsonl",
    ),
)
@click.option("--since", "since_s", type=Duration(), metavar="TIME", help="All of the last so many hours or minutes.")
@click.option(
    "--limit", type=click.IntRange(1, 100_000), default=20, show_default=True, help="Without --since: so many."
)
@iam_command
def audit(client: IamClient, since_s: float | None, limit: int) -> None:
    """Say who has changed what, and who was refused, the newest first.

    It has the changes and refusals of all services that know their callers.
    """
    if click.get_current_context().invoked_subcommand is not None:
        return
    after_s = None if since_s is None else time.time() - since_s
    found: list[Entry] = []
    for page in _pages_back(client):
        found += map(read, reversed(page))
        if found[-1].at_s < after_s if after_s is not None else len(found) >= limit:
            break
    found = found[:limit] if after_s is None else [entry for entry in found if entry.at_s >= after_s]
    if client.output != "table":
        emit([msgspec.to_builtins(entry) for entry in found], client.output)
    else:
        table(_HEADER, [_cells(entry) for entry in found], details=("SERVICE", "WHY"))


def _cells(entry: Entry) -> list[object]:
    return [
        datetime.fromtimestamp(entry.at_s, UTC).strftime("%Y-%m-%d %H:%M:%SZ"),
        entry.who or "-",
        entry.address or "-",
        entry.service,
        entry.what if entry.times == 1 else f"{entry.what} ({entry.times} times)",
        entry.outcome.value,
        entry.why or "-",
    ]


def _ends(client: IamClient) -> _Ends:
    return msgspec.convert(client.call("GET", "/v1/audit"), _Ends)


def _pages_back(client: IamClient) -> Iterator[list[bytes]]:
    """From the newest entries to the oldest; each page in the order of the log."""
    before = _ends(client).head.number + 1
    while before > 1 and (page := _lines(client, f"before?before={before}")):
        yield page
        before = read(page[0]).number


def _lines(client: IamClient, query: str) -> list[bytes]:
    return [line.encode() for line in client.call("GET", f"/v1/audit/{query}")["lines"]]


@audit.command(
    epilog=examples(
        "plasma audit verify",
        "plasma audit verify --known 17:3fa9…    # the head that it printed another time, on whatever machine",
        "plasma audit verify audit.jsonl         # an export",
    )
)
@click.argument("file", required=False, type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--known", type=_LinkType(), help="An entry that has to be there, as this command has printed it.")
@click.option(
    "--anew", is_flag=True, help="Forget what this machine remembers: after the store was set back to a backup."
)
@iam_command
def verify(client: IamClient, file: Path | None, known: Link | None, anew: bool) -> None:
    """Say whether the log, or FILE, is as it was written.

    Each entry has the digest of the one before it. Who can write to the store could still write all of them anew: so
    this command remembers the newest entry on this machine, and looks the next time whether it is there.
    """
    if file is not None:
        first, head = _verify_file(file, known)
    else:
        first, head = _verify_log(client, known, anew=anew)
    said = {"first": first, "last": head.number, "head": f"{head.number}:{head.digest}"}
    if client.output != "table":
        emit(said, client.output)
    elif not head.number:
        click.echo("the log is empty")
    else:
        click.echo(f"entries {first} to {head.number} are as they were written; head {said['head']}")


def _verify_log(client: IamClient, known: Link | None, *, anew: bool) -> tuple[int, Link]:
    """(the first entry that is kept, the last one). Raises `Broken`."""
    ends = _ends(client)
    memory = _Memory()
    remembered = None if anew or known is not None else memory.heads.get(ends.log)
    while True:
        try:
            last = _verify_kept(client, ends, known or remembered or ends.head)
            break
        except Broken as broken:
            before, ends = ends, _ends(client)
            if before.forgotten != ends.forgotten:  # entries were removed for their age meanwhile
                continue
            if remembered is not None and broken.number in (remembered.number, ends.head.number + 1):
                broken.hint = "was the store set back to a backup? Then begin anew: plasma audit verify --anew"
            raise
    memory.keep(ends.log, last)
    return ends.forgotten.number + 1, last


def _verify_kept(client: IamClient, ends: _Ends, known: Link) -> Link:
    """The last entry: the head, or one that was written meanwhile."""
    verification = Verification(ends.forgotten, ends.head, known)
    while lines := _lines(client, f"after?after={verification.at.number}"):
        verification.go_on(lines)
    there, been = verification.at.number, max(ends.head.number, known.number)
    if there < been:
        raise Broken(there + 1, f"entry {there + 1} is missing: there have been {been}")
    if ends.forgotten.number and verification.forgotten != ends.forgotten:
        number = ends.forgotten.number
        raise Broken(number, f"the entries up to {number} were removed, and not for their age")
    return verification.at


def _verify_file(file: Path, known: Link | None) -> tuple[int, Link]:
    with file.open("rb") as lines:
        verification: Verification | None = None
        first = 0
        for line in lines:
            if verification is None:
                try:
                    start = read(line).before
                except msgspec.MsgspecError as error:
                    raise PlasmaError(f"{file} is no export of the log: {error}") from None
                verification, first = Verification(start, *([known] if known else [])), start.number + 1
            verification.go_on([line.rstrip(b"\n")])
    if verification is None:
        raise PlasmaError(f"{file} is empty")
    return first, verification.at


class _Memory:
    """The newest entry of each log that this machine has verified: nobody who changes the store can change it here."""

    def __init__(self) -> None:
        self._path = credentials_path().with_name("audit-heads.json")
        self.heads: dict[str, Link] = {}
        if self._path.exists():
            try:
                self.heads = msgspec.json.decode(self._path.read_bytes(), type=dict[str, Link])
            except (OSError, msgspec.MsgspecError) as error:
                hint = "it has the newest entry that was verified here; remove it to begin anew"
                raise ConfigError(f"{self._path} cannot be read: {error}", hint=hint) from None

    def keep(self, log: str, head: Link) -> None:
        """Whole or not at all."""
        new = self._path.with_suffix(".new")
        try:
            new.write_bytes(msgspec.json.encode({**self.heads, log: head}))
            new.replace(self._path)
        except OSError as error:
            raise ConfigError(f"cannot write {self._path}: {error.strerror}") from None


@audit.command(epilog=examples("plasma audit export > audit.jsonl", "plasma audit export --after 4711 >> audit.jsonl"))
@click.option("--since", "since_s", type=Duration(), metavar="TIME", help="Only of the last so many hours or minutes.")
@click.option("--after", type=click.IntRange(min=0), help="Only what comes behind this entry.")
@iam_command
def export(client: IamClient, since_s: float | None, after: int | None) -> int:
    """Write the log to standard output, one JSON document a line, the oldest first.

    Each has the SHA-256 of the line before it as `previous`.
    """
    if since_s is not None:
        after = max(after or 0, _last_before(client, time.time() - since_s))
    number = max(after or 0, _ends(client).forgotten.number)
    while lines := _lines(client, f"after?after={number}"):
        for line in lines:
            click.echo(line)
        number = read(lines[-1]).number
    return ExitCode.OK


def _last_before(client: IamClient, at_s: float) -> int:
    """The last entry that is older; 0: none is."""
    for page in _pages_back(client):
        for line in reversed(page):
            entry = read(line)
            if entry.at_s < at_s:
                return entry.number
    return 0

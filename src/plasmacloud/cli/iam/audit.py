"""`plasma audit`: show, verify and export the audit log."""

import time
from collections.abc import Iterator
from pathlib import Path

import click
import msgspec

from plasmacloud.base.errors import ConfigError, ExitCode, PlasmaError, reported_as
from plasmacloud.base.files.durable_file import write_durably
from plasmacloud.cli.common.iam_session import IamClient, iam_command
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import EXISTING_FILE, option
from plasmacloud.cli.common.output import emit, format_time, table
from plasmacloud.cli.common.param_type import Parsed
from plasmacloud.cli.common.settings import duration_option
from plasmacloud.common.audit.chain import Broken, Verification, read
from plasmacloud.common.audit.entries import Entry, Link
from plasmacloud.iam.client.session import credentials_path

_HEADER = ["WHEN", "WHO", "FROM", "SERVICE", "WHAT", "OUTCOME", "WHY"]


class _Ends(msgspec.Struct):
    log: str
    forgotten: Link
    head: Link


def _parse_link(text: str) -> Link:
    """Parse ``NUMBER:DIGEST``, as printed by `verify`."""
    number, _, digest = text.partition(":")
    if not number.isdecimal() or len(digest) != 64:
        raise ConfigError(f"{text!r} is not a log head from `plasma audit verify`, such as 17:3fa9…")
    return Link(int(number), digest)


@click.group(
    cls=LazyGroup,
    invoke_without_command=True,
    epilog=examples(
        "plasma audit --since 1h",
        "plasma audit verify                     # exits with 1 if the log was altered",
        "plasma audit export > audit.jsonl",
    ),
)
@duration_option("--since", "since_s", help="Show all entries newer than this.")
@option("--limit", type=click.IntRange(1, 100_000), default=20, help="Entries to show without --since.")
@iam_command
def audit(client: IamClient, since_s: float | None, limit: int) -> None:
    """Show the audit log, newest first.

    The log records changes and denied requests from all services that authenticate their callers.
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
        emit(found, client.output)
    else:
        table(_HEADER, [_cells(entry) for entry in found], details=("SERVICE", "WHY"))


def _cells(entry: Entry) -> list[object]:
    what = ", ".join((entry.what, *entry.checks)) + (" (dry run)" if entry.dry_run else "")
    return [
        format_time(entry.at_s),
        entry.who or "-",
        entry.address or "-",
        entry.service,
        what if entry.times == 1 else f"{what} ({entry.times} times)",
        entry.outcome.value,
        entry.why or entry.details or "-",
    ]


def _ends(client: IamClient) -> _Ends:
    return msgspec.convert(client.call("GET", "/v1/audit"), _Ends)


def _pages_back(client: IamClient) -> Iterator[list[bytes]]:
    """Yield pages from newest to oldest. Entries within a page are in log order."""
    before = _ends(client).head.number + 1
    while before > 1 and (page := _lines(client, f"before?before={before}")):
        yield page
        before = read(page[0]).number


def _lines(client: IamClient, query: str) -> list[bytes]:
    return [line.encode() for line in client.call("GET", f"/v1/audit/{query}")["lines"]]


@audit.command(
    epilog=examples(
        "plasma audit verify",
        "plasma audit verify --known 17:3fa9…    # a head printed by an earlier run on any machine",
        "plasma audit verify audit.jsonl         # an export",
    )
)
@click.argument("file", required=False, type=EXISTING_FILE)
@option(
    "--known",
    type=Parsed("number:digest", _parse_link),
    help="A previously printed head that the log must still contain.",
)
@option("--anew", is_flag=True, help="Forget the entry that the last run saved. Use this after restoring the store.")
@iam_command
def verify(client: IamClient, file: Path | None, known: Link | None, anew: bool) -> None:
    """Verify that the audit log, or the export FILE, has not been altered.

    Each entry contains the digest of the previous one. Anyone with write access to the store could still rewrite the
    whole chain, so this command remembers the newest entry on this machine and checks for it on the next run.
    """
    if file is not None:
        first, head = _verify_file(file, known)
    else:
        first, head = _verify_log(client, known, anew=anew)
    said = {"first": first, "last": head.number, "head": f"{head.number}:{head.digest}"}
    text = f"entries {first} to {head.number} are intact; head {said['head']}"
    client.report(text if head.number else "the log is empty", said)


def _verify_log(client: IamClient, known: Link | None, *, anew: bool) -> tuple[int, Link]:
    """Verify the stored log, and return the first retained entry's number and the last link. Raises `Broken`."""
    ends = _ends(client)
    memory = _Memory()
    remembered = None if anew or known is not None else memory.heads.get(ends.log)
    while True:
        try:
            last = _verify_kept(client, ends, known or remembered or ends.head)
            break
        except Broken as broken:
            before, ends = ends, _ends(client)
            if before.forgotten != ends.forgotten:  # entries expired in the meantime
                continue
            if remembered is not None and broken.number in (remembered.number, ends.head.number + 1):
                broken.hint = "if the store was restored from a backup, run: plasma audit verify --anew"
            raise
    memory.keep(ends.log, last)
    return ends.forgotten.number + 1, last


def _verify_kept(client: IamClient, ends: _Ends, known: Link) -> Link:
    """Verify the retained entries and return the last link, which may be newer than the head in ``ends``."""
    verification = Verification(ends.forgotten, ends.head, known)
    while lines := _lines(client, f"after?after={verification.at.number}"):
        verification.verify(lines)
    there, been = verification.at.number, max(ends.head.number, known.number)
    if there < been:
        raise Broken(there + 1, f"entry {there + 1} is missing: the log had {been} entries")
    if ends.forgotten.number and verification.forgotten != ends.forgotten:
        number = ends.forgotten.number
        raise Broken(number, f"entries up to {number} were removed, but not by the retention policy")
    return verification.at


def _verify_file(file: Path, known: Link | None) -> tuple[int, Link]:
    with file.open("rb") as lines:
        verification: Verification | None = None
        first = 0
        for line in lines:
            if verification is None:
                with reported_as(PlasmaError, f"{file} is not an audit log export", msgspec.MsgspecError):
                    start = read(line).before
                verification, first = Verification(start, *([known] if known else [])), start.number + 1
            verification.verify([line.rstrip(b"\n")])
    if verification is None:
        raise PlasmaError(f"{file} is empty")
    return first, verification.at


class _Memory:
    """The newest verified entry of each log, kept in a local file that an attacker in the store cannot change."""

    def __init__(self) -> None:
        self._path = credentials_path().with_name("audit-heads.json")
        self.heads: dict[str, Link] = {}
        if self._path.exists():
            try:
                self.heads = msgspec.json.decode(self._path.read_bytes(), type=dict[str, Link])
            except (OSError, msgspec.MsgspecError) as error:
                hint = "it holds the last entry verified on this machine; remove it to start over"
                raise ConfigError(f"{self._path} cannot be read: {error}", hint=hint) from None

    def keep(self, log: str, head: Link) -> None:
        """Store the new head atomically."""
        with reported_as(ConfigError, f"cannot write {self._path}"):
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)  # Root may never have logged in.
            write_durably(self._path, msgspec.json.encode({**self.heads, log: head}), mode=0o644)


@audit.command(epilog=examples("plasma audit export > audit.jsonl", "plasma audit export --after 4711 >> audit.jsonl"))
@duration_option("--since", "since_s", help="Export only entries newer than this.")
@option("--after", type=click.IntRange(min=0), help="Export only entries after this number.")
@iam_command
def export(client: IamClient, since_s: float | None, after: int | None) -> int:
    """Write the audit log to standard output as JSON lines, oldest first.

    The `previous` field of each line is the SHA-256 of the line before it.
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
    """Return the number of the last entry older than ``at_s``, or 0 if there is none."""
    for page in _pages_back(client):
        for line in reversed(page):
            entry = read(line)
            if entry.at_s < at_s:
                return entry.number
    return 0

"""`plasma chainfire import`: copy the keys of a running etcd or an etcd snapshot into a ChainFire cluster."""

import asyncio
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.base.throttling import throttled
from plasmacloud.base.units import format_size
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import EXISTING_FILE, option
from plasmacloud.cli.common.output import emit, plain, printable
from plasmacloud.cli.common.settings import Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.client.transfer.source import Origin
    from plasmacloud.client.transfer.store_copy import Comparison, StoreCopy

_MIN_TIMEOUT_S = 30.0
_PROGRESS_INTERVAL_S = 2.0
MAX_KEY_BYTES = 1536 * 1024 - 64
"""The combined size of key and value that a member with the default limit is guaranteed to accept in a put."""


@click.command(
    "import",
    epilog=examples(
        "plasma chainfire import backup.db --dry-run             # made by `etcdctl snapshot save backup.db`",
        "plasma chainfire import http://10.0.0.1:2379 --follow --endpoints 10.0.0.5:2379",
        "plasma chainfire import https://10.0.0.1:2379,https://10.0.0.2:2379 --follow \\",
        "  --source-cacert ca.crt --source-cert client.crt --source-key client.key --source-user root",
    ),
)
@click.argument("source")
@option("--follow", is_flag=True, help="Keep copying changes until you have stopped etcd's clients.")
@option("--dry-run", is_flag=True, help="Only compare, and show what would be done.")
@option("--replace", is_flag=True, help="Overwrite and delete keys in the cluster that differ from etcd.")
@option("--prefix", default="", metavar="KEY", help="Copy only keys with this prefix.")
@option("--insecure", is_flag=True, help="Copy a protected etcd into a cluster that admits anonymous clients.")
@option("--skip-leased", is_flag=True, help="Skip keys that have a lease.")
@option("--source-cacert", type=EXISTING_FILE, metavar="FILE", help="CA certificate for verifying etcd.")
@option("--source-cert", type=EXISTING_FILE, metavar="FILE", help="Client certificate for etcd.")
@option("--source-key", type=EXISTING_FILE, metavar="FILE", help="Private key of --source-cert.")
@option("--source-user", metavar="NAME", help="etcd user; prompts for the password.")
@option(
    "--source-password",
    metavar="TEXT",
    help="etcd password. Other users can see the command line, so prefer the environment variable.",
)
@cluster_command
def import_etcd(settings: Settings, **given: Any) -> None:
    """Copy the keys of an etcd into the cluster at --endpoints, and verify that both hold the same data.

    SOURCE is a running etcd (http://HOST:PORT, or several separated by commas) or a file: the output of `etcdctl
    snapshot save`, or member/snap/db of a stopped member. SOURCE is never modified.

    The latest values are copied byte for byte. Leases keep their IDs and get their full TTL, so a client that
    reconnects to the cluster in time keeps its lease and its keys. Keys with a lease are created in the same order as
    in etcd, because locks and elections depend on it. Revisions and versions are not preserved: programs that remember
    them must restart or reread everything. Users and roles are not copied. (`plasma chainfire snapshot restore` creates
    a new cluster from an etcd snapshot and preserves revisions, versions, users and roles.)

    With --follow, etcd's clients keep working until this command reports that the cluster has caught up. Then stop
    them, press Enter (or close standard input), and start them with the new endpoints once the verification is done.

    If etcd requires a password or certificate, so must the cluster.

    An import can be interrupted and repeated. Without --replace, a cluster whose keys or values differ from etcd's is
    left unchanged. Use --replace to repeat an import, but never once clients write to the cluster.

    Exit codes: 0 if both hold the same data; 1 if they differ, or --dry-run found something to do; 3 if the cluster has
    other data and nothing was written; 8 if SOURCE is not an etcd database.
    """
    options = _Options(**given)
    if not (_import_file if _is_file(options.source) else _import_store)(settings, options):
        click.get_current_context().exit(ExitCode.FAILED)


def _is_file(source: str) -> bool:
    """Return whether the source is a file. Raises `ConfigError` if it is neither a file nor an address."""
    if "://" in source:
        return False
    if Path(source).is_file():
        return True
    if os.path.sep in source or ":" not in source:
        hint = "for a running etcd, give its URL, such as http://10.0.0.1:2379"
        raise ConfigError(f"file {source} does not exist", hint=hint)
    return False


def _import_file(settings: Settings, options: "_Options") -> bool:
    from plasmacloud.client.transfer.etcd_file import EtcdFile
    from plasmacloud.client.transfer.source import FileOrigin

    if options.follow:
        raise ConfigError(
            "--follow cannot be used with a file", hint="omit --follow, or give the URL of a running etcd"
        )
    with EtcdFile(Path(options.source)) as file:
        if file.has_users:
            _refuse_open_cluster(settings, options)
            errors.say("etcd's users and roles are not copied; to create them, see `plasma chainfire user --help`")
        return settings.run(lambda client: _Import(options, FileOrigin(file), client, settings.output).run())


def _import_store(settings: Settings, options: "_Options") -> bool:
    """Import from a running etcd."""
    from plasmacloud.base.tls import ClientTls, TlsFiles
    from plasmacloud.client import Client
    from plasmacloud.client.transfer.source import StoreOrigin

    login = None
    if options.source_user:
        login = options.source_user, options.source_password or click.prompt("etcd password", hide_input=True, err=True)
    if login or options.source_cert:
        _refuse_open_cluster(settings, options)
    tls = options.source_cert, options.source_key, options.source_cacert
    files = ClientTls(TlsFiles(*tls)) if any(tls) else None
    urls = [text.strip() for text in options.source.split(",") if text.strip()]

    async def work(target: Client) -> bool:
        async with Client(urls, timeout=max(settings.timeout_s, _MIN_TIMEOUT_S), tls=files, user=login) as client:
            return await _Import(options, StoreOrigin(client), target, settings.output).run()

    return settings.run(work)


def _refuse_open_cluster(settings: Settings, options: "_Options") -> None:
    """Raise `ConfigError` if a client without credentials can read the cluster that is to receive protected keys."""
    from plasmacloud.base.tls import ClientTls, TlsFiles
    from plasmacloud.client import Client, ClientError

    async def is_open(target: Client) -> bool:
        await target.get(options.prefix or b"\0", count_only=True)  # An outage must not pass for a refusal.
        tls = None if settings.tls is None else ClientTls(TlsFiles(authority=settings.tls.authority))
        async with Client(settings.endpoint_list, timeout=settings.timeout_s, tls=tls) as anonymous:
            try:
                await anonymous.get(b"\0", count_only=True)
            except ClientError:
                return False
        return True

    if not (options.insecure or options.dry_run) and settings.run(is_open):
        raise ConfigError(
            "etcd requires credentials, but anybody can read and write this cluster; nothing was copied",
            hint="start its members with --client-auth, run `plasma chainfire auth enable`, or pass --insecure",
        )


class _Options(NamedTuple):
    """The command-line options of an import."""

    source: str
    follow: bool
    dry_run: bool
    replace: bool
    prefix: str
    insecure: bool
    skip_leased: bool
    source_cacert: Path | None
    source_cert: Path | None
    source_key: Path | None
    source_user: str | None
    source_password: str | None


class _Import:
    """One run of the import command."""

    def __init__(self, options: _Options, origin: "Origin", target: "Client", output: str) -> None:
        self._options = options
        self._origin = origin
        self._target = target
        self._output = output

    async def run(self) -> bool:
        """Run the import and return whether both stores hold the same data afterwards."""
        from plasmacloud.client.transfer.store_copy import StoreCopy

        options = self._options
        await self._refuse_itself()
        progress = throttled(lambda found: errors.say(f"{_amount(found)} so far"), _PROGRESS_INTERVAL_S)
        prefix, leased = options.prefix.encode(), not options.skip_leased
        copy = StoreCopy(self._origin, self._target, prefix=prefix, leased=leased, on_progress=progress)
        if options.dry_run:
            return self._report_difference(await copy.compare())
        if not options.replace:
            await self._refuse_to_replace(copy)
        async with copy:
            done = await copy.copy()
            errors.say(f"copied: {_amount(done)}, as of revision {done.revision}")
            if not options.follow:
                checked = await copy.compare(done.revision)
                return self._report_result(copy, checked, await self._origin.revision() - checked.revision)
            checked, further = await copy.hand_over(self._on_caught_up, _wait_for_enter)
            return self._report_result(copy, checked, further)

    async def _refuse_itself(self) -> None:
        from plasmacloud.client.transfer.source import StoreOrigin

        if isinstance(self._origin, StoreOrigin):
            key = b"\0"
            ours, theirs = await asyncio.gather(self._target.get(key), self._origin.client.get(key))
            if ours.header.cluster_id == theirs.header.cluster_id:
                raise ConfigError(
                    f"{self._options.source} and --endpoints are the same cluster",
                    hint="set --endpoints to the destination cluster",
                )

    async def _refuse_to_replace(self, copy: "StoreCopy") -> None:
        """Raise `NotExecuted` unless the cluster is empty or holds an identical subset of etcd's keys."""
        from plasmacloud.client import NotExecuted

        present = await self._target.get(self._options.prefix, prefix=True, count_only=True)
        if not present.count:
            return
        found = await copy.compare()
        if found.changed or found.extra:
            raise NotExecuted(
                f"the cluster has {found.extra} keys that are not in etcd, and {found.changed} with other values or "
                f"leases ({_examples(found)}); nothing was written",
                hint="use --replace to make the cluster match etcd, but only while no client writes to it",
            )

    def _on_caught_up(self, revision: int) -> None:
        errors.say(f"the cluster has caught up with etcd at revision {revision} and is following changes")
        errors.say("CUT OVER NOW: stop the clients of etcd, then press Enter here", color="green")

    def _report_difference(self, found: "Comparison") -> bool:
        too_large = found.largest_bytes > MAX_KEY_BYTES
        self._emit(found, same=found.is_same, dry_run=True)
        if self._output == "table":
            click.echo(f"{self._options.source}: {_amount(found)}, as of revision {found.revision}")
            click.echo(
                f"missing in the cluster: {found.missing}, different: {found.changed}, not in etcd: {found.extra}"
            )
        if too_large:
            errors.say(
                f"the largest key has {found.largest_bytes} bytes, but the default limit is {MAX_KEY_BYTES}; "
                f"the members need --max-request-bytes {found.largest_bytes + 64} or more",
                color="yellow",
            )
        return found.is_same

    def _report_result(self, copy: "StoreCopy", found: "Comparison", further: int) -> bool:
        same = found.is_same and not (further and self._options.follow)
        self._emit(found, same=same, leases=copy.leases.count, further_revisions=further)
        if not found.is_same:
            differing = found.missing + found.changed + found.extra
            errors.say(
                f"error: {differing} keys differ, such as {_examples(found)}; a client may be writing", color="red"
            )
        elif self._output == "table":
            click.echo(f"both hold the same data: {_amount(found)}, as of revision {found.revision} of etcd")
        if further:
            errors.say(
                f"etcd has advanced by {further} revisions, so its clients are still writing. Stop them and import "
                "again with --replace",
                color="red" if self._options.follow else None,
            )
        elif same:
            errors.say("start the clients with the cluster's endpoints; further writes to etcd are not copied")
            if found.leased:
                errors.say(f"{found.leased} keys will be deleted unless their owners renew the leases in time")
        return same

    def _emit(self, found: "Comparison", **more: Any) -> None:
        if self._output != "table":
            body = {
                "source": self._options.source,
                "revision": found.revision,
                "keys": found.keys,
                "size_bytes": found.size_bytes,
                "leased_keys": found.leased,
                "missing": found.missing,
                "changed": found.changed,
                "extra": found.extra,
                "examples": [plain(key) for key in found.examples],
                **more,
            }
            emit(body, self._output)


def _amount(found: "Comparison") -> str:
    leased = f", {found.leased} of them with a lease" if found.leased else ""
    return f"{found.keys} keys{leased}, {format_size(found.size_bytes)}"


def _examples(found: "Comparison") -> str:
    return ", ".join(printable(key) for key in found.examples)


async def _wait_for_enter() -> None:
    """Wait for a line on standard input, or for its end."""
    loop = asyncio.get_running_loop()
    entered = loop.create_future()
    try:
        number = sys.stdin.fileno()
        loop.add_reader(number, entered.cancel)
    except (OSError, ValueError):  # closed, or a file: there is nothing to wait for
        return
    try:
        await asyncio.wait([entered])
        os.read(number, 4096)
    finally:
        loop.remove_reader(number)

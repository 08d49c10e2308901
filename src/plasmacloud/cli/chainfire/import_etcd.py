"""`plasma chainfire import`: the keys of an etcd, running or saved, into a ChainFire cluster."""

import asyncio
import os
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.base.units import format_size
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, plain, printable
from plasmacloud.cli.common.settings import Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.client.transfer.source import Origin
    from plasmacloud.client.transfer.store_copy import Comparison, StoreCopy

_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)
_PATIENCE_S = 30.0
_SAY_EVERY_S = 2.0
MAX_KEY_BYTES = 1536 * 1024 - 64
"""Key and value of the largest put that a member takes, at least."""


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
@click.option("--follow", is_flag=True, help="Go on bringing changes over until you have stopped etcd's clients.")
@click.option("--dry-run", is_flag=True, help="Only compare, and say what would be done.")
@click.option("--replace", is_flag=True, help="Overwrite and delete keys of the cluster that etcd has not so.")
@click.option("--prefix", default="", metavar="KEY", help="Only keys that begin so.")
@click.option("--skip-leased", is_flag=True, help="Leave out keys that have a lease.")
@click.option("--source-cacert", type=_FILE, metavar="FILE", help="TLS to etcd: the authority of its certificate.")
@click.option("--source-cert", type=_FILE, metavar="FILE", help="TLS to etcd: our certificate.")
@click.option("--source-key", type=_FILE, metavar="FILE", help="TLS to etcd: the key of --source-cert.")
@click.option("--source-user", metavar="NAME", help="User of etcd; the password is asked for.")
@click.option(
    "--source-password", metavar="TEXT", help="In place of the question. Others can see it: use the variable."
)
@cluster_command
def import_etcd(
    settings: Settings,
    source: str,
    follow: bool,
    dry_run: bool,
    replace: bool,
    prefix: str,
    skip_leased: bool,
    source_cacert: Path | None,
    source_cert: Path | None,
    source_key: Path | None,
    source_user: str | None,
    source_password: str | None,
) -> None:
    """Copy the keys of an etcd into the cluster at --endpoints, and check that both hold the same.

    SOURCE is a running etcd (http://HOST:PORT, several with commas), or a file: what `etcdctl snapshot save` has
    written, or member/snap/db of a member that is stopped. Nothing is written to it.

    Copied are the newest values, byte for byte, and leases under their IDs with their full time: a client that goes
    on at the cluster in time keeps its lease and its keys. Keys that have a lease are created in the same order as in
    etcd, since locks and elections go by it. Revisions and versions are the cluster's own: programs that remember them
    must be started anew, or read everything anew. (`plasma chainfire snapshot restore` begins a
    new cluster with a snapshot of etcd, and keeps them, and users and roles.) Users and roles are not copied.

    With --follow the clients of etcd work on until the cluster has caught up, and this command says so. Stop them then,
    press Enter (or close standard input), and start them with the new endpoints when the check is done.

    It can be interrupted and started again. A cluster that has other keys or values than etcd is left alone without
    --replace: right when you repeat an import, wrong when clients write to the cluster already.

    Exit code 0: both hold the same. 1: they do not, or --dry-run found something to do. 3: the cluster has other data,
    and nothing was written. 8: SOURCE is no etcd database.
    """
    order = _Order(source, follow, dry_run, replace, prefix.encode(), not skip_leased)
    if _is_file(source):
        same = _import_file(settings, order)
    else:
        login = None
        if source_user:
            login = (source_user, source_password or click.prompt("password of etcd", hide_input=True, err=True))
        same = _import_store(settings, order, (source_cert, source_key, source_cacert), login)
    if not same:
        click.get_current_context().exit(ExitCode.FAILED)


def _is_file(source: str) -> bool:
    """Raises `ConfigError` for what is neither a file nor an address."""
    if "://" in source:
        return False
    if Path(source).is_file():
        return True
    if os.path.sep in source or ":" not in source:
        hint = "a running etcd is named by its URL, such as http://10.0.0.1:2379"
        raise ConfigError(f"there is no file {source}", hint=hint)
    return False


def _import_file(settings: Settings, order: "_Order") -> bool:
    from plasmacloud.client.transfer.etcd_file import EtcdFile
    from plasmacloud.client.transfer.source import FileOrigin

    if order.follow:
        raise ConfigError("a file does not change", hint="--follow is for a running etcd")
    with EtcdFile(Path(order.source)) as file:
        if file.has_users:
            errors.say("its users and roles are not copied; `plasma chainfire user --help` says how to make them")
        return settings.run(lambda client: _Import(order, FileOrigin(file), client, settings.output).run())


def _import_store(
    settings: Settings,
    order: "_Order",
    tls: tuple[Path | None, Path | None, Path | None],
    login: tuple[str, str] | None,
) -> bool:
    """``tls``: certificate, key and authority, for etcd."""
    from plasmacloud.base.tls import ClientTls, TlsFiles
    from plasmacloud.client import Client
    from plasmacloud.client.transfer.source import StoreOrigin

    files = ClientTls(TlsFiles(*tls)) if any(tls) else None
    urls = [text.strip() for text in order.source.split(",") if text.strip()]

    async def work(target: Client) -> bool:
        async with Client(urls, timeout=max(settings.timeout_s, _PATIENCE_S), tls=files, user=login) as client:
            return await _Import(order, StoreOrigin(client), target, settings.output).run()

    return settings.run(work)


class _Order:
    """What was asked for."""

    def __init__(self, source: str, follow: bool, dry_run: bool, replace: bool, prefix: bytes, leased: bool) -> None:
        self.source = source
        self.follow = follow
        self.dry_run = dry_run
        self.replace = replace
        self.prefix = prefix
        self.leased = leased


class _Import:
    """One run of the command."""

    def __init__(self, order: _Order, origin: "Origin", target: "Client", output: str) -> None:
        self._order = order
        self._origin = origin
        self._target = target
        self._output = output
        self._told_at = time.monotonic()

    async def run(self) -> bool:
        """Whether both hold the same at the end."""
        from plasmacloud.client.transfer.store_copy import StoreCopy

        order = self._order
        await self._refuse_itself()
        copy = StoreCopy(
            self._origin, self._target, prefix=order.prefix, leased=order.leased, on_progress=self._on_progress
        )
        if order.dry_run:
            return self._tell_difference(await copy.compare())
        if not order.replace:
            await self._refuse_to_replace(copy)
        async with copy:
            done = await copy.copy()
            errors.say(f"copied: {_amount(done)}, as of revision {done.revision}")
            if not order.follow:
                checked = await copy.compare(done.revision)
                return self._tell_result(copy, checked, await self._origin.revision() - checked.revision)
            checked, further = await copy.hand_over(self._on_caught_up, _enter)
            return self._tell_result(copy, checked, further)

    async def _refuse_itself(self) -> None:
        from plasmacloud.client.transfer.source import StoreOrigin

        if isinstance(self._origin, StoreOrigin):
            key = b"\0"
            ours, theirs = await asyncio.gather(self._target.get(key), self._origin.client.get(key))
            if ours.header.cluster_id == theirs.header.cluster_id:
                raise ConfigError(
                    f"{self._order.source} and --endpoints are the same cluster",
                    hint="--endpoints is where the keys go to",
                )

    async def _refuse_to_replace(self, copy: "StoreCopy") -> None:
        """An empty cluster needs no second look, nor one that has a part of the keys, all alike."""
        from plasmacloud.client import NotExecuted

        present = await self._target.get(self._order.prefix, prefix=True, count_only=True)
        if not present.count:
            return
        found = await copy.compare()
        if found.changed or found.extra:
            raise NotExecuted(
                f"the cluster has {found.extra} keys that etcd has not, and {found.changed} with other values or "
                f"leases ({_examples(found)}); nothing was written",
                hint="--replace makes it like etcd; do so only while no client writes to it",
            )

    def _on_progress(self, comparison: "Comparison") -> None:
        now = time.monotonic()
        if comparison.keys <= 1:
            self._told_at = now
        if now - self._told_at > _SAY_EVERY_S:
            self._told_at = now
            errors.say(f"{_amount(comparison)} so far")

    def _on_caught_up(self, revision: int) -> None:
        errors.say(f"the cluster has caught up with etcd at revision {revision}, and follows it")
        errors.say("CUT OVER NOW: stop the clients of etcd, then press Enter here", color="green")

    def _tell_difference(self, found: "Comparison") -> bool:
        too_large = found.largest_bytes > MAX_KEY_BYTES
        self._emit(found, same=found.is_same, dry_run=True)
        if self._output == "table":
            click.echo(f"{self._order.source}: {_amount(found)}, as of revision {found.revision}")
            click.echo(
                f"missing in the cluster: {found.missing}, different: {found.changed}, only there: {found.extra}"
            )
        if too_large:
            errors.say(f"the largest key has {found.largest_bytes} bytes, and {MAX_KEY_BYTES} are allowed", color="red")
        return found.is_same

    def _tell_result(self, copy: "StoreCopy", found: "Comparison", further: int) -> bool:
        same = found.is_same and not (further and self._order.follow)
        self._emit(found, same=same, leases=copy.leases.count, further_revisions=further)
        if not found.is_same:
            differing = found.missing + found.changed + found.extra
            errors.say(f"error: {differing} keys differ, such as {_examples(found)}: does somebody write?", color="red")
        elif self._output == "table":
            click.echo(f"both hold the same: {_amount(found)}, as of revision {found.revision} of etcd")
        if further:
            errors.say(
                f"etcd has gone on by {further} revisions since: its clients are not stopped. Stop them, and run this "
                "again with --replace",
                color="red" if self._order.follow else None,
            )
        elif same:
            errors.say("start the clients with the endpoints of the cluster; what etcd is told from now on stays there")
            if found.leased:
                errors.say(f"{found.leased} keys go with their leases, unless their owners renew these in time")
        return same

    def _emit(self, found: "Comparison", **more: Any) -> None:
        if self._output != "table":
            body = {
                "source": self._order.source,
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


async def _enter() -> None:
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

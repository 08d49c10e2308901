"""Every command of the groups that a login covers has a path through the API, and commands choose the right path."""

import asyncio
import socket
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from plasmacloud.base.pki import init_authority, issue
from plasmacloud.base.tls import ServerTls, TlsFiles
from plasmacloud.cli.common.cloud.choice import choose_api
from plasmacloud.cli.common.cloud.command import THROUGH_API, CloudSettings
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.cli.main import cli
from plasmacloud.common.http_api.discovery import KnownServers
from plasmacloud.common.network_model.topology import Network, Topology
from plasmacloud.iam.client.credentials import Credentials, write_credentials
from plasmacloud.iam.client.discovery import with_servers
from plasmacloud.operations.api.networks import EditConflict, apply_edit, edit_between
from support.cli import invoke

GROUPS = ("vm", "image", "pool", "network", "host", "task", "status", "top", "doctor")
WITHOUT_API = {
    *("vm serve", "pool serve", "network serve", "host run"),  # servers
    *("host agent", "host switch", "host gateway", "host take-over"),  # the processes of a host
    "host devices",  # it reads the hardware of this machine
    "pool add",  # like `pool serve`, it defines what the hosts connect to and trust
    "vm destroy",  # only explains that it is ambiguous
}
LOGIN = Credentials(
    servers=("https://10.0.0.1:7370",),
    ca="",
    user="ann",
    access_token="a",
    refresh_token="r",
    expires_s=0,
    api_servers=("https://10.0.0.1:7380",),
)


def _commands(command: click.Command, words: str) -> Iterator[tuple[str, click.Command]]:
    if not isinstance(command, click.Group):
        yield words, command
        return
    ctx = click.Context(command)
    for name in {*command.commands, *getattr(command, "lazy", ()), *command.list_commands(ctx)}:
        child = command.get_command(ctx, name)
        assert child is not None
        yield from _commands(child, f"{words} {name}")


def test_every_command_has_a_path_through_the_api() -> None:
    """`cloud_command` and `project_command` give a command nothing but `Cloud`, which works with either transport."""
    roots = {name: cli.get_command(click.Context(cli), name) for name in GROUPS}
    found = {words: it for name, root in roots.items() if root is not None for words, it in _commands(root, name)}
    assert {"vm console", "network group create", "doctor"} <= found.keys()
    assert {words for words, it in found.items() if not getattr(it.callback, THROUGH_API, False)} == WITHOUT_API


@pytest.mark.parametrize(
    ("logged_in", "variables", "words", "expected"),
    [
        (False, {}, "probe", "the store"),
        (True, {}, "probe", "10.0.0.1:7380"),
        (True, {}, "--endpoints 10.0.0.1:2379 probe", "the store"),
        (True, {}, "probe --endpoints 10.0.0.1:2379", "the store"),
        (True, {"PLASMA_ENDPOINTS": "10.0.0.1:2379"}, "probe", "the store"),
        (False, {"PLASMA_ENDPOINTS": "10.0.0.1:2379"}, "--api https://a:1 probe", "a:1"),
        (True, {"PLASMA_API": "https://a:1"}, "probe", "a:1"),
        (True, {"PLASMA_API": "https://a:1"}, "--endpoints 10.0.0.1:2379 probe", "the store"),
    ],
)
def test_the_path_follows_the_flags_and_the_login(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    logged_in: bool,
    variables: dict[str, str],
    words: str,
    expected: str,
) -> None:
    @click.command()
    @cluster_command
    def probe(settings: Settings) -> None:
        target = choose_api(settings)
        click.echo("the store" if target is None else target.servers[0].netloc)

    monkeypatch.setitem(cli.commands, "probe", probe)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("PLASMA_SERVER_CONFIG", str(tmp_path / "absent.toml"))
    monkeypatch.delenv("PLASMA_ENDPOINTS", raising=False)
    if logged_in:
        write_credentials(LOGIN)
    assert invoke(*words.split(), env=variables).output.strip() == expected


@pytest.mark.parametrize(
    "words", ["s3 bucket list", "flaredb status", "pool remove x", "cluster failover resume", "backup status"]
)
def test_a_named_api_or_a_login_wins_over_a_store_at_the_default_address(tmp_path, monkeypatch, words):
    def call(settings, *_, **__):
        click.echo("store" if settings.store else "api")
        raise click.exceptions.Exit

    def path(*flags, **variables):
        return invoke(*words.split(), *flags, env=variables).output.strip()

    monkeypatch.setattr(CloudSettings, "call", call)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("PLASMA_SERVER_CONFIG", str(tmp_path / "absent.toml"))
    monkeypatch.delenv("PLASMA_ENDPOINTS", raising=False)
    write_credentials(LOGIN)
    with socket.socket() as store:
        store.bind(("127.0.0.1", 0))
        address, api = f"127.0.0.1:{store.getsockname()[1]}", "https://a:1"
        monkeypatch.setattr(next(it for it in cli.params if it.name == "endpoints"), "default", address)
        store.listen()
        assert (path(), path(PLASMA_API=api), path("--api", api)) == ("api", "api", "api")
        assert invoke("--api", api, *words.split(), env={"PLASMA_ENDPOINTS": address}).output.strip() == "api"
        assert path(PLASMA_ENDPOINTS=address) == "store"


def test_a_login_completes_wildcard_addresses_and_never_falls_back_to_plain_text() -> None:
    known = KnownServers(
        api=("https://0.0.0.0:7380", "https://10.0.0.2:7380", "http://10.0.0.3:7380"),
        identity=("https://10.0.0.1:7370", "https://10.0.0.2:7370"),
    )
    own = with_servers(LOGIN, known)
    assert own.api_servers == ("https://10.0.0.1:7380", "https://10.0.0.2:7380")
    assert own.identity_servers == known.identity
    assert with_servers(own, KnownServers()).api_servers == own.api_servers


def test_a_network_edit_keeps_concurrent_changes_to_other_resources_and_refuses_those_to_its_own() -> None:
    before = Topology(network={"a": Network("10.0.0.0/24"), "b": Network("10.0.1.0/24")})
    edit = edit_between(before, before.without("network", "a").with_one("network", "c", Network("10.0.2.0/24")))
    meanwhile = before.with_one("network", "b", Network("10.0.1.0/24", mtu=1400))
    assert apply_edit(meanwhile, edit).network == {"b": meanwhile.network["b"], "c": Network("10.0.2.0/24")}
    for name in ("a", "c"):
        with pytest.raises(EditConflict):
            apply_edit(before.with_one("network", name, Network("10.9.0.0/24")), edit)


@pytest.mark.parametrize(
    ("holder", "closed", "through_api"), [("ann", True, True), ("ann", False, False), ("n1", True, False)]
)
def test_a_user_whom_the_store_refuses_falls_back_to_the_api(
    tmp_path: Path, holder: str, closed: bool, through_api: bool
) -> None:
    init_authority(tmp_path)
    issue(tmp_path, "n1", ["127.0.0.1"])
    issue(tmp_path, "ann", client_only=True)

    async def store(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"" if closed else b"settings")
        writer.close()

    async def main() -> list[str] | None:
        context = ServerTls(TlsFiles.of(tmp_path, "n1")).context
        async with await asyncio.start_server(store, "127.0.0.1", 0, ssl=context) as server:
            endpoint = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            settings = Settings(endpoints=endpoint, timeout_s=60, output="table", tls=TlsFiles.of(tmp_path, holder))
            target = await asyncio.to_thread(choose_api, settings)
        return target and [each.text for each in target.servers]

    assert asyncio.run(main()) == (["https://127.0.0.1:7380"] if through_api else None)

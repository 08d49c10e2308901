"""The identity server of `plasma up`, and the link that signs a browser in to its console."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.local_cluster.plan import DEFAULT_PORTS, HOST, check_port, spare_port
from plasmacloud.local_cluster.reporter import Reporter
from plasmacloud.local_cluster.server_process import ServerProcess

_DEFAULT_PORT: Final = 7370
_BEHIND_BASE: Final = 3
_LINK_S: Final = 24 * 3600.0
LOCAL_USER: Final = "plasma-up"
"""The administrator that sign-in links are for. Nobody knows its password, so `plasma iam init` does not count it."""


def identity_server(
    endpoints: Sequence[str], data_dir: Path, reporter: Reporter, tls: TlsFiles | None = None, *, any_port: bool = False
) -> ServerProcess:
    """Return the unstarted identity server, on a port derived from the store's. Raises `ConfigError` if it is taken.

    With ``any_port``, the usual port stays free for a server that the user starts.
    """
    base = int(endpoints[0].rpartition(":")[2])
    port = _DEFAULT_PORT if base == DEFAULT_PORTS[0][0] else base + _BEHIND_BASE
    port = spare_port(endpoints) if any_port else port
    check_port(port, "the identity server", fixed=True)
    store = ["--endpoints", ",".join(endpoints)]
    if tls is not None:
        store += ["--cacert", str(tls.authority), "--cert", str(tls.certificate), "--key", str(tls.key)]
    return ServerProcess("iam", f"{HOST}:{port}", store, data_dir, reporter)


async def sign_in_link(endpoints: Sequence[str], console_url: str) -> str:
    """Return a single-use link to the console for `LOCAL_USER`, who is created if needed. Raises `PlasmaError`."""
    from plasmacloud.iam.changes import read_now
    from plasmacloud.iam.password_strength import generate_password
    from plasmacloud.iam.server import initialize
    from plasmacloud.iam.sign_in_links import create_sign_in_link

    async with Client(endpoints, timeout=30.0) as client:
        if LOCAL_USER not in (await read_now(client)).administrators():
            await initialize(client, LOCAL_USER, generate_password(), again=True)
        return await create_sign_in_link(client, LOCAL_USER, console_url, _LINK_S)


def suggest_login(server: ServerProcess, reporter: Reporter) -> None:
    """Suggest the commands for a first login."""
    reporter.say("  plasma iam init ann               # the first administrator")
    reporter.say(f"  plasma login ann --server {server.url}")

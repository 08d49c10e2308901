"""The identity server of `plasma up --iam`."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from plasmacloud.base.tls import TlsFiles
from plasmacloud.operations.local_cluster.plan import DEFAULT_PORTS, HOST, check_port
from plasmacloud.operations.local_cluster.reporter import Reporter
from plasmacloud.operations.local_cluster.server_process import ServerProcess

_DEFAULT_PORT: Final = 7370
_BEHIND_BASE: Final = 3


def identity_server(
    endpoints: Sequence[str], data_dir: Path, reporter: Reporter, tls: TlsFiles | None = None
) -> ServerProcess:
    """Return the unstarted identity server, on a port derived from the store's. Raises `ConfigError` if it is taken."""
    base = int(endpoints[0].rpartition(":")[2])
    port = _DEFAULT_PORT if base == DEFAULT_PORTS[0][0] else base + _BEHIND_BASE
    check_port(port, "the identity server", fixed=True)
    store = ["--endpoints", ",".join(endpoints)]
    if tls is not None:
        store += ["--cacert", str(tls.authority), "--cert", str(tls.certificate), "--key", str(tls.key)]
    return ServerProcess("iam", f"{HOST}:{port}", store, data_dir, reporter)


def suggest_login(server: ServerProcess, reporter: Reporter) -> None:
    """Suggest the commands for a first login."""
    reporter.say("  plasma iam init ann               # the first administrator")
    reporter.say(f"  plasma login ann --server {server.url}")

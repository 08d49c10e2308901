"""The three servers each of `plasma up --s3` and `plasma up --flaredb`."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from plasmacloud.base.extras import need_flaredb
from plasmacloud.base.tls import TlsFiles
from plasmacloud.local_cluster.pki import certificates
from plasmacloud.local_cluster.plan import DEFAULT_PORTS, HOST, check_port
from plasmacloud.local_cluster.reporter import Reporter
from plasmacloud.local_cluster.server_process import ServerProcess

_PORTS: Final = {"s3": (9000, 4), "flaredb": (7400, 6)}
"""The first server's default port and its offset from --port-base, by service."""
_TO_TRY: Final = {
    "s3": 'eval "$(plasma s3 user create ann)"  # then: aws s3 mb s3://photos',
    "flaredb": "plasma flaredb query up           # Grafana reads from {url}, Prometheus writes to …/api/v1/write",
}


def data_servers(
    services: Sequence[str], endpoints: Sequence[str], data_dir: Path, reporter: Reporter, *, tls: bool = False
) -> list[ServerProcess]:
    """Return the unstarted servers, with ports derived from the store's. Raises `ConfigError`."""
    if "flaredb" in services:
        need_flaredb()
        from plasmacloud.flaredb.storage import native

        if not native.is_compiled():
            reporter.say(native.COMPILING)
    base, servers = int(endpoints[0].rpartition(":")[2]), []
    for service in services:
        first = _PORTS[service][0] if base == DEFAULT_PORTS[0][0] else base + _PORTS[service][1]
        for name, port in (("n1", first), ("n2", first + 10), ("n3", first + 20)):
            for each in (port, port + 1):
                check_port(each, f"{service} on {name}", fixed=True)
            store, label = ["--endpoints", ",".join(endpoints)], f"{service}-{name}"
            if tls:
                files = TlsFiles.of(certificates(data_dir), name)
                store += ["--cacert", str(files.authority), "--cert", str(files.certificate), "--key", str(files.key)]
            flags = ["--name", name, "--data-dir", str(data_dir / label), "--listen-peer", f"{HOST}:{port + 1}"]
            servers.append(
                ServerProcess(service, f"{HOST}:{port}", store, data_dir, reporter, flags=flags, label=label)
            )
    return servers


def urls_of(servers: Sequence[ServerProcess]) -> dict[str, list[str]]:
    """Return the URLs of the data servers by service."""
    return {name: urls for name in _PORTS if (urls := [each.url for each in servers if each.service == name])}


def suggest_data(servers: Sequence[ServerProcess], reporter: Reporter) -> None:
    """Suggest a first command for each data service."""
    for service, urls in urls_of(servers).items():
        reporter.say("  " + _TO_TRY[service].format(url=urls[0]))

"""The roles that a machine can run.

Each role has a command, default flags derived from the machine's address and certificates, and a readiness probe.
Values in the machine's configuration file override the defaults.
"""

import os
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from plasmacloud.base import store_keys
from plasmacloud.base.address import Address, is_loopback, parse_address
from plasmacloud.base.units import parse_duration
from plasmacloud.cluster.endpoint_list import read_endpoints
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.supervisor.liveness import Liveness, keeper_view, storage_server
from plasmacloud.cluster.supervisor.readiness import Probe, answers, either, listens, registered, stands_by

STORE_PORT, PEER_PORT, DISK_PORT, IMAGE_PORT = 2379, 2380, 10809, 10810
CLUSTER_PORT, CONSOLE_PORT, IDENTITY_PORT, API_PORT, HOST_PORT = 7350, 7360, 7370, 7380, 7390
OBJECTS_PORT, METRICS_PORT = 9000, 7400
"""Client ports of the object and metrics services. Their peer ports are one higher."""
PORTS = (STORE_PORT, PEER_PORT, CLUSTER_PORT, IDENTITY_PORT, API_PORT, HOST_PORT, DISK_PORT, IMAGE_PORT)
"""The ports that machines must be able to reach on each other."""
WITNESS_PORTS = (STORE_PORT, PEER_PORT, CLUSTER_PORT)

Flags = Mapping[str, Any]


class RoleKind(NamedTuple):
    """The definition of a role.

    ``words`` is its command line and ``path`` the import path of that command. ``flags`` derives default flags from the
    machine and the configured values. ``test`` and ``stops_within_s`` receive the merged flags. ``page`` names the flag
    with the address that serves /metrics. ``secret`` lists flags that must not appear in process listings.
    """

    words: tuple[str, ...]
    path: str
    flags: Callable[[MachineConfig, Flags], Flags]
    test: Callable[[MachineConfig, Flags], Probe]
    stops_within_s: Callable[[Flags], float] = lambda _flags: 10.0
    page: str = ""
    secret: Collection[str] = ()


def address_of(machine: MachineConfig, port: int) -> str:
    return str(Address(machine.address, port))


def _as_client(machine: MachineConfig) -> Flags:
    """Return the flags for connecting to the store."""
    tls = machine.tls
    files = {} if tls is None else {"cacert": tls.authority, "cert": tls.certificate, "key": tls.key}
    return {"endpoints": f"@{machine.endpoints_file}", **files}


def _as_server(machine: MachineConfig) -> Flags:
    """Return the TLS flags for serving an HTTP API."""
    tls = machine.tls
    return {"insecure": machine.insecure} if tls is None else {"tls-cert": tls.certificate, "tls-key": tls.key}


def _asks_for_certificates(machine: MachineConfig) -> Flags:
    return {} if machine.tls is None else {"client-ca": machine.tls.authority}


def _sign_in(machine: MachineConfig) -> Flags:
    return {"iam": True} if machine.closed else {}


def _moved(machine: MachineConfig) -> Flags:
    return {"moved": list(machine.moved)} if machine.moved else {}


def _store(machine: MachineConfig, _given: Flags) -> Flags:
    secure = {"tls": machine.pki, "client-auth": True} if machine.pki else {"insecure": machine.insecure}
    return {
        "name": machine.name,
        "data-dir": machine.directory / "store",
        "listen-client": address_of(machine, STORE_PORT),
        "listen-peer": address_of(machine, PEER_PORT),
        **_moved(machine),
        **secure,
    }


def _cluster(machine: MachineConfig, _given: Flags) -> Flags:
    return {
        "name": machine.name,
        "run-dir": machine.run_dir,
        "listen": address_of(machine, CLUSTER_PORT),
        **({"second-address": machine.second_address} if machine.second_address else {}),
        **({"storage-address": machine.storage_address} if machine.storage_address else {}),
        **_moved(machine),
        "insecure": machine.insecure,
        **({"pki": machine.pki} if machine.pki else {}),
        **_as_client(machine),
    }


def _pool(machine: MachineConfig, _given: Flags) -> Flags:
    return {
        "data-dir": machine.directory / "pool",
        "listen": str(Address(machine.storage_address or machine.address, DISK_PORT)),
        "host": machine.name,
        "host-data-dir": machine.directory / "host",
        "workers": "auto",
        "resync-rate": "auto",
        "image-port": IMAGE_PORT,
        "insecure": machine.insecure,
        **_as_client(machine),
    }


def _network(machine: MachineConfig, _given: Flags) -> Flags:
    own = {"name": machine.name, "address": machine.address, "data-dir": machine.directory / "network"}
    return {**own, "insecure": machine.insecure, **_as_client(machine)}


def _host(machine: MachineConfig, _given: Flags) -> Flags:
    return {
        "name": machine.name,
        "data-dir": machine.directory / "host",
        "listen": address_of(machine, HOST_PORT),
        **({"migration-address": machine.storage_address} if machine.storage_address else {}),
        "insecure": machine.insecure,
        **_as_client(machine),
    }


def _api(machine: MachineConfig, given: Flags) -> Flags:
    proof = {} if "token-file" in given else {**_asks_for_certificates(machine), **_sign_in(machine)}
    if machine.closed:  # Machines scrape /metrics with their certificates.
        proof = {**proof, **_asks_for_certificates(machine)}
    return {"listen": address_of(machine, API_PORT), **_as_server(machine), **proof, **_as_client(machine)}


def _identity(machine: MachineConfig, _given: Flags) -> Flags:
    proof = _asks_for_certificates(machine)
    return {"listen": address_of(machine, IDENTITY_PORT), **_as_server(machine), **proof, **_as_client(machine)}


def _console(machine: MachineConfig, given: Flags) -> Flags:
    """Return the console's flags. Unless its table has ``iam = true``, the console listens on loopback only."""
    hosts = [machine.address, *(parse_address(each).host for each in machine.endpoints if machine.closed)]
    servers = (f"{machine.scheme}://{Address(host, IDENTITY_PORT)}" for host in dict.fromkeys(hosts))
    signs_in: dict[str, Any] = {"iam-server": ",".join(servers), **_sign_in(machine)}
    if machine.tls is not None:
        signs_in["iam-ca"] = str(machine.tls.authority)
    if not given.get("iam"):
        here = machine.address if is_loopback(machine.address) else "127.0.0.1"
        return {
            "listen": str(Address(here, CONSOLE_PORT)),
            **(signs_in if machine.closed else {}),
            **_as_client(machine),
        }
    return {"listen": address_of(machine, CONSOLE_PORT), **_as_server(machine), **signs_in, **_as_client(machine)}


def _data_service(machine: MachineConfig, port: int) -> Flags:
    places = {"listen": address_of(machine, port), "listen-peer": address_of(machine, port + 1)}
    return {"name": machine.name, **places, **_as_server(machine), **_as_client(machine)}


def _objects(machine: MachineConfig, _given: Flags) -> Flags:
    return {"data-dir": [str(machine.directory / "objects")], **_data_service(machine, OBJECTS_PORT)}


def _metrics(machine: MachineConfig, _given: Flags) -> Flags:
    return {
        "data-dir": machine.directory / "metrics",
        **_data_service(machine, METRICS_PORT),
        **_asks_for_certificates(machine),
        **_sign_in(machine),
    }


def _backup(machine: MachineConfig, _given: Flags) -> Flags:
    return {"to": machine.directory / "backup", "machine": machine.name, **_as_client(machine)}


def _notify(machine: MachineConfig, _given: Flags) -> Flags:
    return _as_client(machine)


def _page(name: str) -> Callable[[MachineConfig, Flags], Probe]:
    def probe(machine: MachineConfig, flags: Flags) -> Probe:
        served = Path(os.path.expanduser(str(flags["tls-cert"]))) if flags.get("tls-cert") else None
        is_machines = machine.tls is not None and served == machine.tls.certificate
        return answers(f"{url_of(flags, 'listen')}{name}", machine.tls, None if is_machines else served)

    return probe


def url_of(flags: Flags, listen: str) -> str:
    """Return the base URL of the address in the flag ``listen``."""
    secure = any(flags.get(flag) for flag in ("tls", "tls-cert", "pki"))
    return f"{'https' if secure else 'http'}://{flags[listen]}"


def _store_test(machine: MachineConfig, flags: Flags) -> Probe:
    return answers(f"{url_of(flags, 'listen-client')}/health", machine.tls)


def _no_test(_machine: MachineConfig, _flags: Flags) -> Probe:
    """Return the probe for a role without a listener, which is ready as long as it runs."""

    async def test() -> str:
        return ""

    return test


def _pool_test(machine: MachineConfig, flags: Flags) -> Probe:
    """Return the pool's probe. The standby server of a shared directory does not listen until it takes over."""
    serves = listens(parse_address(str(flags["listen"])))
    if not flags.get("shared"):
        return serves
    address = str(flags.get("advertise") or flags["listen"])
    return either(serves, stands_by(store_keys.LIVE_STORAGE, address, lambda: _store_urls(machine), machine.tls))


def _host_test(machine: MachineConfig, flags: Flags) -> Probe:
    return _registered(machine, [store_keys.LIVE_HOSTS + flags["name"], store_keys.HOSTS + flags["name"]], "the host")


def _network_test(machine: MachineConfig, flags: Flags) -> Probe:
    from plasmacloud.common.network_model.records import STATUS

    return _registered(machine, [f"{STATUS}{flags['name']}"], "the network supervisor")


def _registered(machine: MachineConfig, keys: list[str], who: str) -> Probe:
    return registered(keys, lambda: _store_urls(machine), machine.tls, who)


def _store_urls(machine: MachineConfig) -> list[str]:
    return [f"{machine.scheme}://{endpoint}" for endpoint in read_endpoints(machine.endpoints_file)]


def liveness_of(role: str, machine: MachineConfig, flags: Flags) -> Liveness | None:
    """Return the liveness probe of a role with these merged flags, or None if the role has no listener."""
    match role:
        case "store":
            return Liveness(answers(f"{url_of(flags, 'listen-client')}/livez", machine.tls))
        case "pool":
            return storage_server(parse_address(str(flags["listen"])), int(flags.get("image-port") or 0))
        case "host":
            return keeper_view(Path(str(flags["data-dir"])))
    return Liveness(_page("/livez")(machine, flags)) if "listen" in flags else None


def _host_stops(flags: Flags) -> float:
    """Return how long a stopping host may be silent. A keeper that answers gets more time; see `slow_guests`."""
    return parse_duration(str(flags.get("stop-timeout", "30s"))) + 10.0


KINDS: Final[Mapping[str, RoleKind]] = {
    "store": RoleKind(
        ("chainfire", "serve"), "plasmacloud.cli.chainfire.serve:serve", _store, _store_test, page="listen-client"
    ),
    "cluster": RoleKind(("cluster", "serve"), "plasmacloud.cli.cluster.serve:serve", _cluster, _page("/livez")),
    "pool": RoleKind(("pool", "serve"), "plasmacloud.cli.storage.pool:serve", _pool, _pool_test),
    "network": RoleKind(("network", "serve"), "plasmacloud.cli.network.serve:serve", _network, _network_test),
    "host": RoleKind(("host", "run"), "plasmacloud.cli.host.commands:run", _host, _host_test, _host_stops),
    "api": RoleKind(("vm", "serve"), "plasmacloud.cli.vm.serve:serve", _api, _page("/readyz"), page="listen"),
    "identity": RoleKind(
        ("iam", "serve"), "plasmacloud.cli.iam.serve:serve", _identity, _page("/readyz"), page="listen"
    ),
    "objects": RoleKind(("s3", "serve"), "plasmacloud.cli.s3.commands:serve", _objects, _page("/livez"), page="listen"),
    "metrics": RoleKind(
        ("flaredb", "serve"),
        "plasmacloud.cli.flaredb.commands:serve",
        _metrics,
        _page("/livez"),
        page="listen",
        secret={"alert-url"},
    ),
    "console": RoleKind(("console", "serve"), "plasmacloud.cli.status.console:serve", _console, _page("/readyz")),
    "backup": RoleKind(
        ("backup", "serve"), "plasmacloud.cli.backup.commands:serve", _backup, _no_test, secret={"election"}
    ),
    "notify": RoleKind(
        ("notify",), "plasmacloud.cli.status.notify:notify", _notify, _no_test, secret={"webhook", "heartbeat"}
    ),
}
"""All roles in start order. A role needs the earlier ones in order to stop cleanly."""
ESSENTIAL: Final = ("store", "cluster", "pool", "network", "host")
"""The roles that running guests depend on."""
ON_EVERY_MACHINE: Final = "cluster"
"""The role that every machine runs, even without a table in its configuration file."""

"""Reading and changing a large topology. OVN does not run, so a change ends when it is stored."""

from typing import Final

from bench.features.cases import Area, api, cli, prepare, untimed
from bench.features.installed import FLOORS, LOG_IN, ONE_WRITE, installed_cluster
from bench.features.system import System


async def write_topology(system: System) -> None:
    tables = (
        f'[network.net-{it:03}-{it:03}]\nsubnet = "10.1.{it}.0/24"\n[group.group{it}]\nallow = ["tcp/22", "tcp/443"]\n'
        for it in range(int(system.values["size"]))
    )
    (system.directory / "topology.toml").write_text("".join(tables))


_RESOURCES: Final = {
    "network": ("--subnet 10.2.0.0/24 --backend ovn", "--dns 192.0.2.53"),
    "network router": ("--network lan --address 192.0.2.10/24 --via 192.0.2.1", "--via 192.0.2.2"),
    "network port": ("--network lan --address 10.2.0.100 --host n1", "--address 10.2.0.101"),
    "network group": ("--member vip --allow tcp/22", "--allow tcp/80"),
    "network floating": ("--address 192.0.2.20 --to vip", "--address 192.0.2.21"),
    "network balancer": ("--address 192.0.2.30 --port 80", "--port 81"),
}
"""The flags of `create` and of `set`, for each kind of resource."""
_NAMES: Final = dict(zip(_RESOURCES, ("lan", "gateway", "vip", "web", "www", "front"), strict=True))

AREA: Final = Area(
    installed_cluster,
    20,
    "networks",
    (
        LOG_IN,
        prepare(write_topology),
        cli("network apply topology.toml --no-wait"),
        *(cli(f"{kind} create {_NAMES[kind]} {flags} --no-wait") for kind, (flags, _) in _RESOURCES.items()),
        *(cli(f"{kind} set {_NAMES[kind]} {flags} --no-wait --yes") for kind, (_, flags) in _RESOURCES.items()),
        *(cli(f"{kind} list") for kind in _RESOURCES),
        cli("network show lan"),
        cli("network export"),
        api("GET /v1/topology"),
        api("GET /v1/networks"),
        api("GET /v1/networks/lan"),
        api("GET /v1/security-groups/web"),
        api("PUT /v1/security-groups/api$i", {"allow": ["tcp/22"]}, beside=ONE_WRITE),
        api("PATCH /v1/security-groups/api$i", {"add": {"allow": ["tcp/80"]}}, beside=ONE_WRITE),
        api("DELETE /v1/security-groups/api$i", beside=ONE_WRITE),
        untimed(cli("network group set web --remove-allow tcp/22 --trial 60s --no-wait --yes")),
        cli("network revert"),
        untimed(cli("network group set web --remove-allow tcp/22 --trial 60s --no-wait --yes")),
        cli("network confirm"),
        *(cli(f"{kind} delete {_NAMES[kind]} --no-wait --yes") for kind in reversed(_RESOURCES)),
    ),
    FLOORS,
)

"""The steps of ``cluster-links``: faults of each of three networks under running guests, and changes of address."""

import asyncio
import re
import time
from collections.abc import Callable
from typing import Final

from plasmacloud.base.errors import ExitCode
from plasmacloud.lab.targets.cluster.rig import NAMES, ClusterRig
from plasmacloud.lab.targets.cluster.workloads import check_ticks, until_ticking
from plasmacloud.sandbox.network.extra_links import ExtraLinks

_CLUSTER, _SECOND, _STORAGE = range(3)
_VMS: Final = {"web": "h1", "db": "h2"}
_NAMED_S: Final = 15.0
_FAULT_S: Final = 10.0
"""How long each fault lasts at least: more than twice as long as a failover takes."""
_STATUS_EVERY_S: Final = 1.5
_POLL_S: Final = 0.05
_NEW_ADDRESSES: Final = ("10.77.0.101", "10.77.2.101")


async def drive_links(rig: ClusterRig) -> None:
    links = ExtraLinks(rig.machines)
    links.add(_SECOND)
    links.add(_STORAGE)
    flags = {"--address": _CLUSTER, "--second-address": _SECOND, "--storage-address": _STORAGE}
    own = {host: [f"{flag}={links.address(host, link)}" for flag, link in flags.items()] for host in NAMES}
    await rig.init_and_join(rig.roles_flag, own=own)
    await rig.plasma("h3", "cluster", "migration", "set", "--bandwidth", "50MiB")
    for vm, host in _VMS.items():
        await rig.plasma("h3", "vm", "create", "ticker", vm)
        if (await rig.ask("h3", "vm", "show", vm))["host"] != host:
            await rig.plasma("h3", "vm", "migrate", vm, "--to", host)
    await rig.until_protected()

    faults: dict[str, Callable[[], None]] = {
        "h1 cannot reach h2 and h3 on the cluster network": lambda: links.set_port("h1", _CLUSTER, "down"),
        "h1 cannot reach h2 and h3 on the second network": lambda: links.set_port("h1", _SECOND, "down"),
        "h2 cannot reach h3 on the storage network": lambda: links.drop(_STORAGE),
        "h2 cannot reach h1 and h3 on the cluster network": lambda: links.drop(_CLUSTER, dst="h2"),
        "h1 has an MTU mismatch with h2 and h3": lambda: links.set_port("h1", _STORAGE, "mtu 1000"),
        "h2 has packet loss to h1 and h3": lambda: links.drop(_CLUSTER, src="h2", percent=20),
    }
    for finding, inject in faults.items():
        await _survive(rig, finding, inject)
        await _repair(rig, links)
    await _drain_over_storage_network(rig, links)
    await _change_address(rig)

    rig.record_fault("broken-pair", "h1", "h2")
    for link in flags.values():
        links.drop(link, src="h1", dst="h2")
    await _until_named(rig, "h1 cannot reach h2, although each is running")
    await _repair(rig, links)
    await _move_cluster(rig, links)
    await check_ticks(rig, _VMS)


async def _survive(rig: ClusterRig, finding: str, inject: Callable[[], None]) -> None:
    """Inject a fault, which the status must name with ``finding`` while the guests keep writing."""
    boots, stalls = _boots(rig), dict.fromkeys(_VMS, 0.0)
    rig.record_fault("link-fault", finding.split()[0])
    inject()
    watcher = asyncio.create_task(_watch_stalls(rig, stalls))
    try:
        await asyncio.gather(_until_named(rig, finding), asyncio.sleep(_FAULT_S))
        for vm in _VMS:
            await until_ticking(rig, vm)
    finally:
        watcher.cancel()
    await rig.plasma("h3", "cluster", "links")
    rig.workload.times.setdefault("rto_ms", []).append(max(stalls.values()) * 1000)
    text = f"{finding}: {_boots(rig) - boots} restarts, and writes stalled for {max(stalls.values()):.1f} s"
    rig.observe("no-restart", text, ok=_boots(rig) == boots)


async def _watch_stalls(rig: ClusterRig, longest_s: dict[str, float]) -> None:
    latest = dict.fromkeys(_VMS, (0, time.monotonic()))
    while True:
        for vm, (size, since_s) in latest.items():
            longest_s[vm] = max(longest_s[vm], time.monotonic() - since_s)
            if (current := sum(map(len, rig.consoles(vm)))) != size:
                latest[vm] = current, time.monotonic()
        await asyncio.sleep(_POLL_S)


async def _until_named(rig: ClusterRig, finding: str) -> None:
    async def is_named() -> bool:
        await asyncio.sleep(_STATUS_EVERY_S)
        return finding in " ".join((await rig.run("h3", "status"))[1].split())

    began_s = time.monotonic()
    await rig.until(f"the status says {finding!r}", is_named)
    rig.measure("detection_ms", began_s)
    took_s = time.monotonic() - began_s
    rig.observe("fault-named", f"{finding}: after {took_s:.1f} s", ok=rig.plan.untimed or took_s <= _NAMED_S)


async def _repair(rig: ClusterRig, links: ExtraLinks) -> None:
    async def has_no_detour() -> bool:
        return not any("table 7350" in rig.machines.run_in_network(host, "ip route show table all") for host in NAMES)

    links.stop_dropping()
    for link in (_CLUSTER, _SECOND, _STORAGE):
        links.set_port("h1", link, "up mtu 1500")
    await rig.until("all traffic is back on its own network", has_no_detour)
    await rig.until_protected()


async def _drain_over_storage_network(rig: ClusterRig, links: ExtraLinks) -> None:
    await rig.plasma("h3", "host", "drain", "h1", "--keep-disks")
    log = (rig.data / "h1/server/log/host.log").read_text()
    servers = await rig.plasma("h3", "kv", "get", "--prefix", "/plasmacloud/vmc/v1/servers/", "--print-value-only")
    for what, used in (
        ("migrations went to", re.findall(r"starting live migration.*address=([\d.]+)", log)),
        ("disks are served at", re.findall(r'"address":"([\d.]+)', servers)),
    ):
        is_separate = bool(used) and set(used) <= {links.address(host, _STORAGE) for host in NAMES}
        rig.observe("storage-network", f"{what} {', '.join(used)}", ok=is_separate)


async def _change_address(rig: ClusterRig) -> None:
    """Renumber the founder. The first attempt is killed as soon as it has changed the configuration."""
    address, storage = _NEW_ADDRESSES
    command = ("cluster", "set-address", "--address", address, "--storage-address", storage)
    rig.machines.run_in_network("h1", f"ip address add {address}/24 dev eth0; ip address add {storage}/24 dev eth2")
    attempt = asyncio.create_task(rig.plasma("h1", *command))

    async def has_begun() -> bool:
        return attempt.result() != "" if attempt.done() else address in rig.config("h1").read_text()

    try:
        await rig.until("h1 has changed its configuration", has_begun)
    finally:
        attempt.cancel()
    await rig.plasma("h1", *command)
    rig.machines.run_in_network(
        "h1",
        "echo 1 > /proc/sys/net/ipv4/conf/all/promote_secondaries; "
        "ip address del 10.77.0.1/24 dev eth0; ip address del 10.77.2.1/24 dev eth2",
    )
    await rig.plasma("h1", "host", "undrain", "h1", "--bring-back")
    await rig.until_protected()
    members = await rig.plasma("h3", "-o", "json", "chainfire", "members")
    rig.observe("address-changed", f"the store lists a member at {address}", ok=f"{address}:2380" in members)
    host = (await rig.ask("h1", "vm", "show", "web"))["host"]
    rig.observe("address-changed", f"without the old addresses, web has migrated to {host}", ok=host == "h1")
    rig.observe("no-restart", f"{len(_VMS)} guests have booted {_boots(rig)} times", ok=_boots(rig) == len(_VMS))


async def _move_cluster(rig: ClusterRig, links: ExtraLinks) -> None:
    """Renumber all networks of the stopped cluster. h3 has no CA key, so it needs the machines that have moved."""
    await rig.plasma("h1", "cluster", "shutdown", "--yes")
    await rig.terminate_all()
    await rig.power_cycle()
    rig.config("h3").with_name("pki").joinpath("ca.key").unlink()
    renumbered, moves = {("h1", _CLUSTER): _NEW_ADDRESSES[0], ("h1", _STORAGE): _NEW_ADDRESSES[1]}, {}
    for number, host in enumerate(NAMES, 1):
        for link in (_CLUSTER, _SECOND, _STORAGE):
            new = moves[renumbered.get((host, link), links.address(host, link))] = f"10.78.{link}.{number}"
            rig.machines.run_in_network(host, f"ip address flush dev eth{link}; ip address add {new}/24 dev eth{link}")
        rig.server(host).start()
    own = ("--address=10.78.0.1", "--second-address=10.78.1.1", "--storage-address=10.78.2.1")
    status, _ = await rig.run("h1", "cluster", "set-address", *own)
    rig.observe("cluster-moved", f"set-address for one machine exits with {status}", ok=status == ExitCode.NOT_EXECUTED)
    for host in NAMES:
        await rig.plasma(host, "cluster", "set-address", *(f"--moved={old}={new}" for old, new in moves.items()))
    await rig.plasma("h2", "cluster", "start")
    await rig.until_protected()
    listed = await rig.plasma("h3", "chainfire", "members") + await rig.plasma("h3", "cluster", "members")
    left = sorted(set(re.findall(r"10\.77\.[\d.]+", listed)))
    rig.observe("cluster-moved", f"the store lists {', '.join(left) or 'none'} of the old addresses", ok=not left)


def _boots(rig: ClusterRig) -> int:
    return sum(len(re.findall(rb"(?m)^boot", console)) for vm in _VMS for console in rig.consoles(vm))

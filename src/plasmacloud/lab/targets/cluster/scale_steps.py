"""The steps of ``cluster-scale``: many machines join at once, lose a store member and their power, and upgrade.

The guests write only every two seconds. An emulated BIOS polls its disk, so busier ones would use up a small computer.
"""

import asyncio
import re
import time

from plasmacloud.base.tasks import run_all
from plasmacloud.guests.scribe import SLOW_BOOT_SECTOR, Report, disk_content, read_log, read_reports
from plasmacloud.lab.targets.cluster.overload_steps import starve
from plasmacloud.lab.targets.cluster.releases import PACKAGED_RELEASE, current_package
from plasmacloud.lab.targets.cluster.rig import NAMES, ClusterRig

_LOST = "h3"
_ZONES = 3
_ASK_S = 3.0
_SMALL = "--memory=32MiB", "--disk=3MiB", "--network=none"


async def drive_scale(rig: ClusterRig) -> None:
    rig.track_writes("store", "pool")
    zones = {host: f"rack-{index % _ZONES + 1}" for index, host in enumerate(rig.names)}
    flags = {host: ("--zone", zone, *(() if host in NAMES else ("--roles=pool,host",))) for host, zone in zones.items()}
    await rig.init_and_join((), own=flags)
    await _expect_members(rig, zones, "after the joins")
    vms = [f"vm{number}" for number in range(len(rig.names) // 2)]
    await rig.until_ready(*rig.names)
    (image := rig.data.absolute() / "scribe.raw").write_bytes(disk_content(boot_sector=SLOW_BOOT_SECTOR))
    await rig.plasma("h1", "image", "import", image, "--as=scribe", "--no-cloud-init")
    for vm in vms:
        await rig.plasma("h1", "vm", "create", "scribe", vm, *_SMALL, "--within=3m")
    await _until_running(rig, vms)

    await rig.cut_power(_LOST)
    rig.names = tuple(host for host in rig.names if host != _LOST)

    async def is_removed() -> bool:  # The command refuses until the machine's VMs have failed over.
        await asyncio.sleep(_ASK_S)
        return (await rig.run("h1", "cluster", "leave", _LOST))[0] == 0

    await rig.until(f"{_LOST} is removed", is_removed)
    chosen = await _expect_members(rig, zones, f"after the loss of {_LOST}")
    _expect_keys(rig, {"h1", "h2"})
    await rig.plasma("h1", "cluster", "store", "add", chosen[0])
    _expect_keys(rig, {"h1", "h2", chosen[0]})
    await _until_running(rig, vms)

    await rig.power_cycle()
    began_s = time.monotonic()
    await rig.boot_services()
    await _until_writing(rig, vms)
    rig.measure("rto_ms", began_s)
    await _until_running(rig, vms)

    # Three machines that start all their roles at once can starve the others for longer than their lease.
    await rig.plasma("h1", "cluster", "failover", "set", "--lease=30s")
    await _upgrade(rig, vms)
    await rig.plasma("h1", "cluster", "failover", "reset")

    rig.record_fault("cpu-starved", *rig.names)
    await run_all(*(starve(rig, host) for host in rig.names))
    await _until_running(rig, vms)
    for vm in vms:
        await _audit(rig, vm)


async def _audit(rig: ClusterRig, vm: str) -> None:
    await rig.plasma("h1", "vm", "stop", vm)
    written = {(report.length, report.last_writer) for report in _reports(rig, vm) if report.length}
    for file in await rig.current_replicas(vm):
        try:
            stored = set(enumerate(read_log(0, file.read_bytes(), SLOW_BOOT_SECTOR), 1))
        except ValueError as error:
            rig.observe("data", f"a replica of {vm} is damaged: {error}", ok=False)
        else:
            rig.count_writes(f"records of {vm}", len(written), len(written - stored))


async def _upgrade(rig: ClusterRig, vms: list[str]) -> None:
    package = await asyncio.to_thread(current_package, rig.data.resolve() / "package")
    boots, began_s = _boots(rig, vms), time.monotonic()
    output = await rig.finish_upgrade(
        await rig.start_upgrade(rig.names[-1], package, "--parallel=3", log="upgrade.log")
    )
    rig.measure("upgrade_ms", began_s)
    waves = re.findall(r"(?m)^upgrading (.*) \(", output)
    may_be_serial = len(rig.names) < 2 * _ZONES  # Any two of so few machines may share a disk or the store.
    rig.observe("upgraded", f"the order was: {'; '.join(waves)}", ok=may_be_serial or 0 < len(waves) < len(rig.names))
    for host in rig.names:
        await rig.expect_release(host, rig.data.resolve() / host / "releases" / PACKAGED_RELEASE)
    await _until_running(rig, vms)
    after = _boots(rig, vms)
    rig.observe("no-restart", f"the guests booted {boots} times before, {after - boots} since", ok=0 < boots == after)


async def _expect_members(rig: ClusterRig, zones: dict[str, str], when: str) -> list[str]:
    """Wait until the store has the right size and spread, and return the members that the cluster has chosen."""
    size, store = 5 if len(rig.names) >= 7 else 3, dict[str, list[str]]()

    async def has_settled() -> bool:
        await asyncio.sleep(_ASK_S)
        store.update(await rig.ask("h1", "cluster", "store", "show"))
        spread = [sum(zones[member] == zones[host] for member in store["members"]) for host in rig.names]
        return len(store["members"]) == size and not store["catching_up"] and max(spread) - min(spread) <= 1

    await rig.until(f"the store has {size} members across the zones", has_settled)
    rig.observe("members", f"{when}: {', '.join(store['members'])}", ok=set(store["members"]) <= set(rig.names))
    return store["chosen_automatically"]


def _expect_keys(rig: ClusterRig, expected: set[str]) -> None:
    holders = {host for host in rig.names if (rig.config(host).parent / "pki/ca.key").exists()}
    rig.observe("members", f"the CA key is on {', '.join(sorted(holders))}", ok=holders == expected)


async def _until_running(rig: ClusterRig, vms: list[str]) -> None:
    await _until_writing(rig, vms)
    await rig.until_ready(*rig.names)
    await rig.until_protected()


async def _until_writing(rig: ClusterRig, vms: list[str]) -> None:
    before = {vm: _reports(rig, vm) for vm in vms}

    async def have_written() -> bool:
        return all(any(it.length > it.first_length for it in _reports(rig, vm) - before[vm]) for vm in vms)

    await rig.until("all guests write", have_written)


def _reports(rig: ClusterRig, vm: str) -> set[Report]:
    return {report for console in rig.consoles(vm) for report in read_reports(console)}


def _boots(rig: ClusterRig, vms: list[str]) -> int:
    return len({(vm, report.boot) for vm in vms for report in _reports(rig, vm)})

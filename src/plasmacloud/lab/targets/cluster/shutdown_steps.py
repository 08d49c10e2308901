"""The steps of ``cluster-shutdown``: an ordered shutdown, and then all machines powering off at the same time."""

import time

from plasmacloud.guests.ticker import find_flaws, read_disk
from plasmacloud.lab.targets.cluster import slow_guest
from plasmacloud.lab.targets.cluster.rig import ClusterRig
from plasmacloud.lab.targets.cluster.workloads import printed_ticks, until_ticking


async def drive_shutdown(rig: ClusterRig) -> None:
    rig.track_writes("store", "pool")
    await rig.start_cluster()
    (image := rig.data / "slow.raw").write_bytes(slow_guest.IMAGE)
    await rig.plasma("h1", "image", "import", image, "--as", "slow", "--no-cloud-init")
    await rig.plasma("h1", "vm", "create", "ticker", "db")
    await rig.plasma("h1", "vm", "create", "slow", "web", "--after", "db")
    await rig.plasma("h1", "vm", "create", "ticker", "idle", "--stopped")
    await rig.until_protected()
    placed = _placement(rig)

    began_s = time.monotonic()
    said = await rig.plasma("h2", "cluster", "shutdown", "--yes")
    rig.measure("shutdown_ms", began_s)
    steps = [line.removeprefix("stopping ") for line in said.splitlines() if line.startswith("stopping ")]
    rig.observe("order", ", then ".join(steps), ok=steps == ["web", "db", "hosts and services", "storage", "the store"])
    store_status, _ = await rig.run("h3", "--timeout", "1s", "kv", "get", "a")
    rig.observe("order", f"a read from the store then exits with {store_status}", ok=store_status != 0)
    _check_disks(rig, "plasma cluster shutdown", 1)
    began_s = time.monotonic()
    await rig.plasma("h3", "cluster", "start")
    await _check_return(rig, "plasma cluster start", began_s, placed)

    began_s = time.monotonic()
    await rig.terminate_all()
    rig.measure("shutdown_ms", began_s)
    _check_disks(rig, "SIGTERM on all machines", 2)
    await rig.power_cycle()
    began_s = time.monotonic()
    await rig.boot_services()
    await _check_return(rig, "booting all machines", began_s, placed)


def _check_disks(rig: ClusterRig, how: str, shutdowns: int) -> None:
    counts = [slow_guest.clean_shutdowns(file.read_bytes()) for file in rig.replicas("web")]
    text = f"after {how}, the replicas of a guest that needs {slow_guest.SHUTDOWN_S} s count {counts} clean shutdowns"
    rig.observe("guests-shut-down", text, ok=counts == [shutdowns] * 2)
    printed = printed_ticks(rig, "db")
    for file in rig.replicas("db"):
        rig.count_writes(f"ticks after {how}", len(printed), len(find_flaws(read_disk(file), printed)))
    equal = all(len({file.read_bytes() for file in rig.replicas(vm)}) == 1 for vm in ("db", "web"))
    rig.observe("replicas-equal", f"after {how}, the replicas are {'equal' if equal else 'different'}", ok=equal)


async def _check_return(rig: ClusterRig, how: str, began_s: float, placed: object) -> None:
    await until_ticking(rig, "db")
    rig.measure("rto_ms", began_s)
    await rig.until_protected()
    states = {vm: (await rig.ask("h1", "vm", "show", vm))["state"] for vm in ("db", "web", "idle")}
    rig.observe("vms-return", f"after {how}: {states}", ok=list(states.values()) == ["running", "running", "stopped"])
    stayed = _placement(rig) == placed
    rig.observe("replicas-stay", f"after {how}, {'no' if stayed else 'a'} replica was rebuilt", ok=stayed)


def _placement(rig: ClusterRig) -> object:
    return [(file, file.stat().st_ino) for vm in ("db", "web") for file in rig.replicas(vm)]

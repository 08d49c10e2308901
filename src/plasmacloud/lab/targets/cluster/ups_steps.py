"""The steps of ``cluster-ups``: a UPS stops the machines of a new cluster in several orders."""

import asyncio
import time
from typing import Final

from plasmacloud.base.tasks import run_all
from plasmacloud.guests.ticker import find_flaws, read_disk
from plasmacloud.lab.targets.cluster import slow_guest
from plasmacloud.lab.targets.cluster.rig import NAMES, ClusterRig
from plasmacloud.lab.targets.cluster.ups_orders import DARK_S, UPS_ORDERS, UpsOrder
from plasmacloud.lab.targets.cluster.workloads import printed_ticks, until_ticking
from plasmacloud.sandbox.network.cables import Cables

ORDERS: Final = "orders"
"""The plan option that lists the orders."""
_SLOW_VMS: Final = {f"web{number}": host for number, host in enumerate(NAMES, 1)}
_TICKER: Final = "db"


async def drive_ups(rig: ClusterRig) -> None:
    rig.track_writes("store", "pool")
    await rig.init_and_join(rig.roles_flag)
    (image := rig.data / "slow.raw").write_bytes(slow_guest.IMAGE)
    await rig.plasma("h1", "image", "import", image, "--as", "slow", "--no-cloud-init")
    for vm in (*_SLOW_VMS, _TICKER):
        await rig.plasma("h1", "vm", "create", "slow" if vm in _SLOW_VMS else "ticker", vm, "--memory", "32MiB")
    await _until_booted(rig, dict.fromkeys(_SLOW_VMS, 0))
    recorded = dict.fromkeys(_SLOW_VMS, 0)
    for name in rig.plan.options[ORDERS].split(","):
        order = UPS_ORDERS[name]
        await _place_guests(rig, order)
        rig.record_fault(f"ups-{name}", *NAMES)
        if order.is_switch_dark:
            await _darken_switch(rig, name)
        boots, shutdowns, printed = _printed(rig, b"boot"), _printed(rig, b"off"), printed_ticks(rig, _TICKER)
        await _stop_machines(rig, name, order)
        printed = printed if order.is_switch_dark else printed_ticks(rig, _TICKER)
        restarted = [vm for vm, count in _printed(rig, b"boot").items() if count != boots[vm]]
        rig.observe("no-restart", f"{name}: {', '.join(restarted) or 'no guest'} booted meanwhile", ok=not restarted)
        for vm in _SLOW_VMS:
            count = _printed(rig, b"off")[vm] - shutdowns[vm]
            rig.observe("guests-shut-down", f"{name}: {vm} finished {count} shutdowns", ok=count == 1)

        await _boot(rig)
        for file in await rig.current_replicas(_TICKER):
            rig.count_writes(f"ticks after {name}", len(printed), len(find_flaws(read_disk(file), printed)))
        for vm, before in recorded.items():
            counts = [slow_guest.clean_shutdowns(it.read_bytes()) - before for it in await rig.current_replicas(vm)]
            is_right = counts == [1, 1] or (order.is_switch_dark and counts == [0, 0])
            rig.observe("data", f"{name}: the replicas of {vm} have recorded {counts} shutdowns", ok=is_right)
            recorded[vm] += counts[0]


async def _place_guests(rig: ClusterRig, order: UpsOrder) -> None:
    await rig.until_protected()
    for vm, own_host in _SLOW_VMS.items():
        host = (await rig.replica_hosts(vm))[0] if order.is_switch_dark else own_host
        if (await rig.ask("h1", "vm", "show", vm))["host"] != host:
            await rig.plasma("h1", "vm", "migrate", vm, "--to", host)


async def _darken_switch(rig: ClusterRig, name: str) -> None:
    cables = Cables(rig.machines, NAMES)
    await cables.unplug()
    await asyncio.sleep(DARK_S)
    proof = await cables.proof()
    rig.observe("machines-stop", f"{name}: {proof.text}", ok=proof.landed)


async def _stop_machines(rig: ClusterRig, name: str, order: UpsOrder) -> None:
    """Run `poweroff` on each machine at its time. A machine loses its power as soon as `plasma server` has exited."""

    async def power_off(host: str, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        signalled_s, process = time.monotonic() - began_s, rig.server(host).process
        await process.stop_async(rig.plan.recovery_deadline_s)
        text = f"{name}: {host} got SIGTERM after {signalled_s:.1f} s, and exited with status {process.returncode}"
        rig.observe("machines-stop", f"{text} after {time.monotonic() - began_s:.1f} s", ok=process.returncode == 0)
        async with power:
            await rig.cut_power(host)

    rig.progress.doing = f"stopping the machines: {name}"
    began_s, power = time.monotonic(), asyncio.Lock()
    await run_all(*map(power_off, NAMES, order.delays_s))
    rig.measure("shutdown_ms", began_s)


async def _boot(rig: ClusterRig) -> None:
    boots, began_s = _printed(rig, b"boot"), time.monotonic()
    await rig.boot_machines()
    await until_ticking(rig, _TICKER)
    rig.measure("rto_ms", began_s)
    await _until_booted(rig, boots)
    await rig.until_protected()


def _printed(rig: ClusterRig, word: bytes) -> dict[str, int]:
    """Return how often each guest has printed a word, on any host."""
    return {vm: sum(console.count(word) for console in rig.consoles(vm)) for vm in (*_SLOW_VMS, _TICKER)}


async def _until_booted(rig: ClusterRig, before: dict[str, int]) -> None:
    async def have_booted() -> bool:
        return all(_printed(rig, b"boot")[vm] > count for vm, count in before.items())

    await rig.until("all guests have booted", have_booted)

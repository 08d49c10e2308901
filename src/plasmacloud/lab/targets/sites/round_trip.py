"""The steps of ``vm-site-round-trip``."""

import asyncio
from collections.abc import Collection
from functools import partial
from typing import Any, Final

import msgspec

from plasmacloud.base.tasks import run_all
from plasmacloud.guests import scribe, uefi_ticker
from plasmacloud.lab.targets.sites.rig import Site
from plasmacloud.lab.targets.sites.vm_steps import VmSitesRig

_SCRIBE: Final = {"image": "scribe", "memory": "16MiB", "running": True}
_UEFI: Final = {"image": "installed", "running": False, "firmware": "uefi", "tpm": True}


async def drive_round_trip(rig: VmSitesRig) -> None:
    first, second = rig.first, rig.second
    rig.machines.open()
    first.cloud.track_writes("a1", "pool")
    rig.doing("starting both sites")
    await run_all(first.start(), second.start())
    await _pair(rig, "--network", "lan0=all", "--network", "lan1=all")
    await _create_and_change(rig)
    declared, vms = await first.plasma("vm", "export"), await _running(first)
    await _wait_for_writes(rig, first, vms)
    await first.plasma("site", "compare", "--all")  # The last changes have arrived after this.

    await rig.power_off(first)
    await second.plasma("site", "promote", "--all", "--yes")
    taken = await _running(second)
    rig.observe("taken-over", f"{len(taken)} VMs run, and {len(vms)} did at the first site", ok=taken == vms)
    await _wait_for_writes(rig, second, vms)
    await second.plasma("site", "unpair", "--yes")
    await first.start()
    printed = [_console(first, uuid) for uuid in vms.values()]
    await _pair(rig)
    await _wait_for(rig, first, vms, role="fenced")
    is_silent = printed == [_console(first, uuid) for uuid in vms.values()]
    rig.observe("fenced", "the first site has started no VM after the new pairing", ok=is_silent)

    await second.plasma("site", "replicate", "--all")
    await first.plasma("site", "demote", "--all", "--yes")
    await _wait_for(rig, second, vms, problem="", other_role="standby")
    await second.plasma("site", "switchover", "--all", "--yes")
    is_unchanged = (await first.plasma("vm", "export"), await _running(first)) == (declared, vms)
    rig.observe("specifications", f"the UUIDs and the export of {len(vms)} VMs are unchanged", ok=is_unchanged)
    await _audit(rig, vms)


async def _create_and_change(rig: VmSitesRig) -> None:
    async def apply() -> None:
        (file := first.directory / "vms.yaml").write_bytes(msgspec.json.encode({"vm": vms}))
        await first.plasma("vm", "apply", file)
        await _wait_for(rig, first, vms, problem="", other_role="standby")

    first, disk = rig.first, scribe.disk_content(boot_sector=scribe.SLOW_BOOT_SECTOR)
    for name, content in (("scribe", disk), ("installed", uefi_ticker.installed_disk())):
        (image := first.directory / name).write_bytes(content)
        await first.plasma("image", "import", image, "--as", name, "--no-cloud-init")
    vms: dict[str, dict[str, Any]] = {f"vm{it}": {**_SCRIBE, "network": f"lan{it % 2}"} for it in range(19)}
    vms["uefi"] = {**_SCRIBE, **_UEFI, "memory": f"{uefi_ticker.MEMORY_MIB}MiB"}
    vms["vm5"] |= {"after": ["vm6"], "priority": 10}
    await first.plasma("site", "replicate", "--in-project", "default")
    await apply()
    await first.plasma("vm", "stop", "vm0", "vm1", "--force")
    for name, new_name in (("vm0", "swap"), ("vm1", "vm0"), ("swap", "vm1"), ("uefi", "secure")):
        await first.plasma("vm", "rename", name, new_name)
        vms[new_name] = vms.pop(name)
    for name in ("vm2", "vm3"):
        await first.plasma("vm", "delete", name, "--force", "--purge", "--yes")
    vms["successor"] = vms.pop("vm3")
    vms["secure"]["running"] = True
    await apply()
    await _wait_for(rig, first, vms, is_running=True)


async def _audit(rig: VmSitesRig, vms: dict[str, str]) -> None:
    """Require every write that a guest has reported at the second site, and no foreign byte."""

    def numbers(site: Site, kind: str) -> list[int]:
        return [line.number for line in uefi_ticker.parse_console(_console(site, uefi)) if line.kind == kind]

    async def has_found_ticks() -> bool:
        return any(numbers(rig.first, "disk"))

    uefi = vms.pop("secure")
    await rig.until("the UEFI guest has booted again", has_found_ticks)
    ticks, newest = numbers(rig.second, "tick"), numbers(rig.first, "disk")[-1]
    rig.count_writes("secure", len(ticks), sum(tick > newest for tick in ticks))
    await rig.first.plasma("vm", "stop", "secure", *vms, "--force")
    for name, uuid in vms.items():
        last = scribe.read_reports(_console(rig.second, uuid))[-1]
        (file,) = rig.first.directory.glob(f"*/pool/disks/*-{uuid[:8]}.raw")
        try:
            log = scribe.read_log(0, file.read_bytes(), scribe.SLOW_BOOT_SECTOR)
        except ValueError:
            log = ()
        written = last.length - last.first_length
        rig.count_writes(name, written, written - log[: last.length].count(last.boot))
    status, output = await rig.first.run("site", "compare", "--all")
    rig.observe("sites-equal", output.strip()[-200:], ok=not status)


async def _pair(rig: VmSitesRig, *maps: str) -> None:
    await rig.second.cloud.plasma("site", "pair", (await rig.first.cloud.plasma("site", "token")).strip(), *maps)


async def _wait_for(rig: VmSitesRig, site: Site, names: Collection[str], **fields: object) -> None:
    async def all_match() -> bool:
        await asyncio.sleep(2)  # The status changes no faster, and each command takes CPU time from the guests.
        output = (await site.run("site", "status", "-o", "json")).output
        items = msgspec.json.decode(output)["items"] if output.startswith("{") else ()
        return {item["name"] for item in items if fields.items() <= item.items()} >= set(names)

    await rig.until(f"all VMs at site {site.name} have {fields}", all_match)


async def _running(site: Site) -> dict[str, str]:
    vms = msgspec.json.decode(await site.plasma("vm", "list", "-o", "json"))
    return {vm["name"]: vm["uuid"] for vm in vms if vm["state"] == "running"}


async def _wait_for_writes(rig: VmSitesRig, site: Site, vms: dict[str, str]) -> None:
    async def has_written(uuid: str) -> bool:
        text = _console(site, uuid)
        return b"tick " in text or any(it.length > it.first_length for it in scribe.read_reports(text))

    for name, uuid in vms.items():
        await rig.until(f"{name} has written at site {site.name}", partial(has_written, uuid))


def _console(site: Site, uuid: str) -> bytes:
    return b"".join(file.read_bytes() for file in sorted(site.directory.glob(f"*/host/vms/*-{uuid[:8]}.console")))

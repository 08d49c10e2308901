"""What the previous release has stored: a snapshot, a backup chain and a standby, which must survive an upgrade."""

import asyncio
import hashlib
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.base.units import format_size
from plasmacloud.guests import ticker
from plasmacloud.lab.targets.cluster.rig import ClusterRig
from plasmacloud.lab.targets.cluster.workloads import check_ticks, until_ticking

SECOND_SITE: Final = "b1"
_VM: Final = "archive"
_COLD_BYTES: Final = 64 << 20
"""The incompressible data behind the guest's ticks. It never changes, so only a full copy reads or sends it."""
_ASK_S: Final = 2.0


class StoredData:
    """A ticker guest with cold data. Methods raise `WaitTimeout` if a command fails."""

    def __init__(self, rig: ClusterRig) -> None:
        self._rig = rig
        self._backups = rig.data.absolute() / "backups"
        self._cold = hashlib.shake_128(_VM.encode()).digest(_COLD_BYTES)
        self._received_bytes = 0

    async def create(self, old_python: Path) -> None:
        rig, image = self._rig, self._rig.data.absolute() / "archive.raw"
        rig.use_python(SECOND_SITE, old_python)
        await rig.init(SECOND_SITE, "--roles=store,pool,host,api")
        image.write_bytes(ticker.IMAGE.ljust(1 << 20, b"\0") + self._cold)
        await rig.plasma("h1", "image", "import", image, "--as", _VM, "--no-cloud-init")
        await rig.plasma("h1", "vm", "launch", _VM, _VM, "--memory=32MiB", "--disk=80MiB", "--within=3m")
        await rig.until_protected()
        await rig.plasma("h1", "vm", "snapshot", "create", _VM, "before")
        await self._back_up()
        await rig.pair_sites("h1", SECOND_SITE)
        await rig.plasma("h1", "site", "add", _VM)
        sent = await self._catch_up()
        rig.observe("site-continues", f"the first copy sent {format_size(sent)}", ok=sent >= _COLD_BYTES)

    async def audit(self, new_python: Path) -> None:
        """Check all three once the release level has risen. The second site is upgraded on the way."""
        rig = self._rig
        await self._check_standby("while the first site was upgraded")
        await rig.restart(SECOND_SITE, new_python)
        await rig.pair_sites("h1", SECOND_SITE)
        await self._check_standby("while the second site was upgraded")
        await self._check_backups()
        await check_ticks(rig, [_VM])
        for host in ("h1", SECOND_SITE):
            status, output = await rig.run(host, "pool", "scrub", "--wait=5m")
            rig.observe("converted", f"the scrub on {host} exits with {status}: {output.strip()[-200:]}", ok=not status)
        left = ", ".join(str(file.relative_to(rig.data)) for file in rig.data.glob("??/pool/**/*.sums"))
        rig.observe("converted", f"checksum files of the old format: {left or 'none'}", ok=not left)

    async def _check_standby(self, when: str) -> None:
        sent = await self._catch_up()
        self._rig.observe("site-continues", f"{format_size(sent)} were sent {when}", ok=sent < _COLD_BYTES // 2)
        status, output = await self._rig.run("h1", "site", "compare", _VM)
        self._rig.observe("site-continues", output.strip()[-200:], ok=not status)

    async def _catch_up(self) -> int:
        """Wait until the standby is current, and return the bytes that its machine has received since the last call."""

        async def is_current() -> bool:
            await asyncio.sleep(_ASK_S)
            _, output = await self._rig.run("h1", "site", "status", "-o", "json")
            items = msgspec.json.decode(output)["items"] if output.startswith("{") else []
            return any(not item["problem"] and not item["activity"] for item in items)

        await until_ticking(self._rig, _VM)
        await self._rig.until("the standby is current", is_current)
        links = msgspec.json.decode(await self._rig.machines.shell(SECOND_SITE, "ip -json -statistics link"))
        before = self._received_bytes
        self._received_bytes = sum(link["stats64"]["rx"]["bytes"] for link in links if link["ifname"] != "lo")
        return self._received_bytes - before

    async def _back_up(self) -> None:
        await self._rig.plasma("h1", "backup", "run", self._backups, "--machine=h1", "--vms", _VM)

    async def _check_backups(self) -> None:
        rig = self._rig
        await self._back_up()
        backups = await FolderDestination(self._backups / "vms" / _VM).backups()
        newest = max(backups, key=lambda backup: backup.taken_ns)
        rig.observe(
            "backups-continue",
            f"the next backup read {format_size(newest.read_bytes)} and stored {format_size(newest.size_bytes)}",
            ok=len(backups) == 2 and max(newest.read_bytes, newest.size_bytes) < _COLD_BYTES // 4,
        )
        await rig.plasma("h1", "backup", "verify", self._backups)
        await rig.plasma("h1", "backup", "restore-vm", self._backups, _VM, "--as=restored", "--start")
        await until_ticking(rig, "restored")
        await rig.until_protected()
        for file in await rig.current_replicas("restored"):
            is_whole = self._cold in await asyncio.to_thread(file.read_bytes)
            rig.observe("backups-continue", f"a restored replica has its cold data: {is_whole}", ok=is_whole)

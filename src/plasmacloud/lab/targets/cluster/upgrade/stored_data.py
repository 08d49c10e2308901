"""What the previous release has stored: a snapshot, a backup chain and a standby, which must survive an upgrade."""

import asyncio
import hashlib
from collections.abc import Collection
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.units import format_size
from plasmacloud.guests import ticker
from plasmacloud.lab.targets.cluster.rig import ClusterRig
from plasmacloud.lab.targets.cluster.workloads import check_ticks, until_ticking

SECOND_SITE: Final = "b1"
ARCHIVE_VM: Final = "archive"
_COLD_BYTES: Final = 64 << 20
"""The incompressible data behind the guest's ticks. It never changes, so only a full copy sends it."""
_ASK_S: Final = 2.0


class StoredData:
    """A ticker guest with cold data. Methods raise `WaitTimeout` if a command fails."""

    def __init__(self, rig: ClusterRig) -> None:
        self._rig = rig
        self._backups = rig.data.absolute() / "backups"
        self._cold = hashlib.shake_128(ARCHIVE_VM.encode()).digest(_COLD_BYTES)
        self._received_bytes = 0

    async def create(self, old_python: Path) -> None:
        rig, image = self._rig, self._rig.data.absolute() / "archive.raw"
        rig.use_python(SECOND_SITE, old_python)
        await rig.init(SECOND_SITE, "--roles=store,pool,host,api")
        image.write_bytes(ticker.IMAGE.ljust(1 << 20, b"\0") + self._cold)
        await rig.plasma("h1", "image", "import", image, "--as", ARCHIVE_VM)
        await rig.plasma("h1", "vm", "create", ARCHIVE_VM, ARCHIVE_VM, "--memory=32MiB", "--disk=80MiB", "--within=3m")
        await rig.until_protected()
        await rig.plasma("h1", "vm", "snapshot", "create", ARCHIVE_VM, "before")
        await self._back_up()
        await rig.pair_sites("h1", SECOND_SITE)
        await rig.plasma("h1", "site", "replicate", ARCHIVE_VM)
        sent = await self._catch_up()
        rig.observe("site-continues", f"the first copy sent {format_size(sent)}", ok=sent >= _COLD_BYTES)

    async def audit(self, new_release: Path, restarted: Collection[str]) -> None:
        """Check all three once the release level has risen. The second site is upgraded on the way."""
        rig = self._rig
        await self._check_standby("during the upgrade of the first site")
        await rig.restart(SECOND_SITE, new_release / "bin" / "python")
        await rig.expect_release(SECOND_SITE, new_release)
        await rig.until_level_rises(SECOND_SITE)
        await self._check_standby("during the upgrade of the second site")
        await self._check_backups()
        await check_ticks(rig, [ARCHIVE_VM])
        boots = max(tick.boot for tick in ticker.read_disk((await rig.current_replicas(ARCHIVE_VM))[0]).ring)
        rig.observe("no-restart", f"{ARCHIVE_VM} has booted {boots} times", ok=boots == 1 + (ARCHIVE_VM in restarted))
        await self._check_pool()

    async def _check_pool(self) -> None:
        rig = self._rig
        for host in ("h1", SECOND_SITE):
            status, output = await rig.run(host, "pool", "scrub", "--within=5m")
            rig.observe(
                "pool-intact", f"the scrub on {host} exits with {status}: {output.strip()[-200:]}", ok=not status
            )
        await rig.plasma("h1", "vm", "snapshot", "rollback", ARCHIVE_VM, "before", "--yes")
        await self._check_cold_data("pool-intact", ARCHIVE_VM)

    async def _check_standby(self, when: str) -> None:
        sent = await self._catch_up()
        self._rig.observe("site-continues", f"{format_size(sent)} were sent {when}", ok=sent < _COLD_BYTES // 2)

    async def _catch_up(self) -> int:
        """Wait for the standby, compare it, and return the bytes that its machine has received since the last call."""

        async def is_current() -> bool:
            await asyncio.sleep(_ASK_S)
            _, output = await self._rig.run("h1", "site", "status", "-o", "json")
            items = msgspec.json.decode(output)["items"] if output.startswith("{") else []
            return any(not item["problem"] and not item["activity"] for item in items)

        await until_ticking(self._rig, ARCHIVE_VM)
        await self._rig.until("the standby is current", is_current)
        await self._rig.plasma("h1", "site", "compare", ARCHIVE_VM)
        links = msgspec.json.decode(await self._rig.machines.shell(SECOND_SITE, "ip -json -statistics link"))
        before = self._received_bytes
        self._received_bytes = sum(link["stats64"]["rx"]["bytes"] for link in links if link["ifname"] != "lo")
        return self._received_bytes - before

    async def _back_up(self) -> None:
        await self._rig.plasma("h1", "backup", "run", self._backups, "--machine=h1", "--vms", ARCHIVE_VM)

    async def _check_backups(self) -> None:
        rig = self._rig
        await self._back_up()
        backups = await rig.ask("h1", "backup", "list", str(self._backups), f"--of=vms/{ARCHIVE_VM}")
        read, stored = backups[0]["read_bytes"], backups[0]["size_bytes"]
        rig.observe(
            "backups-continue",
            f"the next backup read {format_size(read)} and stored {format_size(stored)}",
            ok=len(backups) == 2 and max(read, stored) < _COLD_BYTES // 4,
        )
        await rig.plasma("h1", "backup", "verify", self._backups)
        await rig.plasma("h1", "backup", "restore-vm", self._backups, ARCHIVE_VM, "--as=restored", "--start")
        await until_ticking(rig, "restored")
        await self._check_cold_data("backups-continue", "restored")

    async def _check_cold_data(self, check: str, vm: str) -> None:
        await self._rig.until_protected()
        for file in await self._rig.current_replicas(vm):
            is_whole = self._cold in await asyncio.to_thread(file.read_bytes)
            self._rig.observe(check, f"a replica of {vm} {'has' if is_whole else 'lacks'} its cold data", ok=is_whole)

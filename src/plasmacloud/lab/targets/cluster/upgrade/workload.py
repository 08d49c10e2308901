"""The load during an upgrade: Linux guests that commit transactions, S3 uploads and metrics writers."""

import asyncio
from collections.abc import Collection
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.guests import linux
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.cluster.rig import NAMES, ClusterRig
from plasmacloud.lab.targets.cluster.upgrade import writers

VMS: Final = {"db1": "h1", "db2": "h2"}
"""The guests, and the machines on which they begin."""
_CLIENT: Final = "h1"


class Workload:
    """Starts, follows and audits the load. The clients run on h1, so that machine must keep its power."""

    def __init__(self, rig: ClusterRig) -> None:
        self._rig = rig
        self._file = rig.data.absolute() / "load.json"
        self._writers = rig.module(_CLIENT, writers.__name__, "write", self._file, log="writers.log")

    async def start(self, image: Path) -> None:
        rig = self._rig
        await rig.until_protected()
        await rig.plasma(_CLIENT, "image", "import", image, "--as", "guest")
        for vm in VMS:
            await rig.plasma(_CLIENT, "vm", "create", "guest", vm, "--memory", "128MiB", "--within", "3m")
            await self.place(vm)
        output = await rig.plasma(_CLIENT, "s3", "user", "create", "ann", "-o", "json")
        keys = msgspec.json.decode(output[output.index("{") : output.rindex("}") + 1])
        await rig.plasma(_CLIENT, "s3", "bucket", "create", writers.BUCKET, "--owner", "ann")
        load = writers.Load(
            addresses=[rig.machines.address(host) for host in NAMES],
            certificate=str(rig.config(_CLIENT).parent / "pki" / f"{_CLIENT}.crt"),
            access_key=keys["access_key_id"],
            secret_key=keys["secret_access_key"],
            journals=str(self._file.parent),
        )
        self._file.write_bytes(msgspec.json.encode(load))
        await rig.until_protected()
        self._writers.start()

    async def place(self, vm: str) -> None:
        """Migrate a guest to its machine in `VMS`, unless it runs there."""
        if (await self._rig.ask(_CLIENT, "vm", "show", vm))["host"] != VMS[vm]:
            await self._rig.plasma(_CLIENT, "vm", "migrate", vm, "--to", VMS[vm], "--within", "3m")

    def stop_writers(self) -> None:
        self._writers.kill()

    async def until_writing(self) -> None:
        """Wait until every guest and both writers have had another write acknowledged."""
        before = self._counts()

        async def have_written() -> bool:
            return all(count > before[name] for name, count in self._counts().items())

        await self._rig.until("all guests and clients write", have_written)

    async def audit(self, restarted: Collection[str]) -> None:
        """Stop the load, and check that nothing is lost and that exactly these guests have restarted, once each."""
        rig = self._rig
        self.stop_writers()
        for vm in VMS:
            await rig.plasma(_CLIENT, "vm", "stop", vm)
            commits = self._commits(vm)
            boots, expected = len({commit.boot for commit in commits}), 1 + (vm in restarted)
            rig.observe("no-restart", f"{vm} has booted {boots} times, of {expected} expected", ok=boots == expected)
            for file in await rig.current_replicas(vm):
                disk = await asyncio.to_thread(linux.inspect_disk, file)
                sound = disk.fsck_ok and disk.integrity == "ok"
                rig.observe("disks-sound", f"{vm}: e2fsck {disk.fsck_ok}, SQLite {disk.integrity}", ok=sound)
                rig.count_writes(f"transactions of {vm}", len(commits), sum(not disk.contains(it) for it in commits))
        status, output = await rig.run_module(_CLIENT, writers.__name__, "check", self._file)
        if status:
            raise WaitTimeout(f"cannot read the objects and samples: {output.strip()[-500:]}")
        for kind, lost in msgspec.json.decode(output).items():
            rig.count_writes(kind, self._counts()[kind], lost)

    def _counts(self) -> dict[str, int]:
        load = msgspec.json.decode(self._file.read_bytes(), type=writers.Load)
        return {vm: len(self._commits(vm)) for vm in VMS} | {it: len(load.acknowledged(it)) for it in writers.KINDS}

    def _commits(self, vm: str) -> list[linux.Commit]:
        lines = (line for log in self._rig.consoles(vm) for line in linux.parse_console(log))
        return [line for line in lines if isinstance(line, linux.Commit)]

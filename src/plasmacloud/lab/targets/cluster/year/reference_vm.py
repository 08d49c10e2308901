"""The year's one real guest: Linux with ext4, SQLite and a thin data volume of 1 TiB, in a second project."""

import asyncio
import contextlib
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

import aiohttp

from plasmacloud.guests import linux
from plasmacloud.guests.linux import Boot, Commit, DiskReport
from plasmacloud.guests.linux.console import SHUTDOWN_TEXT
from plasmacloud.guests.linux.data_volume import COLD_BYTES, VOLUME_BYTES, VOLUME_NAME, VolumeReport, inspect_volume
from plasmacloud.guests.linux.recipes import DATA_BYTES, DATA_OFFSET
from plasmacloud.lab.targets.cluster.storm.healing import BOOT_S
from plasmacloud.lab.targets.cluster.storm.inventory import RUNNING, read_replicas
from plasmacloud.lab.targets.cluster.storm.model.disks import ROOT, Disk
from plasmacloud.lab.targets.cluster.storm.model.facts import Value
from plasmacloud.lab.targets.cluster.storm.operations.requests import change, follow_manual
from plasmacloud.lab.targets.cluster.storm.schedule import PROJECT
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, Storm

NAME: Final = f"db@{PROJECT}"
_TRIMMED_BYTES: Final = 12 << 20
"""The least that a trim must free of the guest's file of 16 MiB."""


def replica_problems(commits: Collection[Commit], disk: DiskReport, volume: VolumeReport) -> Iterator[str]:
    """Yield what is wrong with a replica that must hold these acknowledged transactions."""
    if not disk.fsck_ok:
        yield f"has a damaged file system: {disk.fsck_output[-200:]}"
    if disk.integrity != "ok" or disk.wrong_payloads:
        yield f"has a damaged database: {disk.wrong_payloads} wrong rows, integrity {disk.integrity[:200]}"
    if lost := sum(not disk.contains(commit) for commit in commits):
        yield f"lacks {lost} acknowledged transactions"
    if volume.damaged_extents:
        yield f"has {len(volume.damaged_extents)} damaged extents of cold data"
    last = max((each.last for each in disk.transactions), default=0)
    for contents in volume.rings:
        if missing := {each for each in commits if contents.ring.must_hold(each.number, last)} - set(contents.intact):
            yield f"lacks {len(missing)} acknowledged blocks of {contents.ring.block_bytes} bytes"


class ReferenceVm:
    """The storm's model judges this VM's settings, restarts and copies, and `audit` judges its contents."""

    def __init__(self, storm: Storm) -> None:
        self._storm = storm
        self._commits: set[Commit] = set()
        self._positions: dict[Path, int] = {}
        self._pace = (0, "")

    async def launch(self, tag: str) -> None:
        """Create the VM, and wait for its first transaction."""
        storm, key, network = self._storm, f"vm/{NAME}", f"lan@{PROJECT}"
        await follow_manual(
            storm, "image", "import", await asyncio.to_thread(linux.ensure_image), "--as", "database", "--no-cloud-init"
        )
        await follow_manual(storm, "image", "set", "database", "--shared")
        subnet = {"subnet": "10.20.0.0/24", "backend": "socket"}
        await change(storm, f"PUT /v1/networks/{network}", subnet, {f"network/{network}": True})
        settings: dict[str, Value] = {"memory_mib": linux.MEMORY_MIB, "network": "lan", "replicas": 2}
        sizes = {ROOT: DATA_OFFSET + DATA_BYTES, VOLUME_NAME: VOLUME_BYTES}
        effects = {key: RUNNING, **{f"{key}/{name}": value for name, value in settings.items()}}
        effects |= {f"{key}/disk/{name}": size for name, size in sizes.items()}
        disks = {"disk_bytes": sizes[ROOT], "disks": {VOLUME_NAME: {"size_bytes": VOLUME_BYTES}}}
        body = {"name": NAME, "image": "database", "tags": [tag], **disks, **settings}
        uuid = (await change(storm, "POST /v1/vms", body, effects)).json["uuid"]
        storm.disks[NAME] = Disk(uuid, {}, cold_bytes=COLD_BYTES)
        storm.uuids.add(uuid)

        async def booting() -> str:
            return "" if self._commits else f"{NAME} commits no transaction"

        await storm.require("healing/start", booting, BOOT_S)
        await self.set_pace(is_busy=False)

    def read_console(self) -> None:
        """Take in the guest's new boots, commits and shutdowns from its console log on every host."""
        storm = self._storm
        positions, self._positions = self._positions, {}
        for file in storm.deployment.directory.glob(f"h?/host/vms/{NAME}-*.console") if NAME in storm.disks else ():
            guest, position = storm.consoles.guest(storm.disks[NAME].uuid), positions.get(file, 0)
            with contextlib.suppress(FileNotFoundError), file.open("rb") as log:
                log.seek(position)
                lines = b"".join(log.read().rpartition(b"\n")[:2])
                self._positions[file] = position + len(lines)
                guest.shutdowns += lines.count(SHUTDOWN_TEXT)
                for record in linux.parse_console(lines):
                    if isinstance(record, Boot):
                        guest.boots.add(record.number)
                    else:
                        self._commits.add(record)
                        storm.journal.observations.acknowledged += 1
                        guest.progress_s = guest.hosts[file.parents[2].name] = time.monotonic()

    async def set_pace(self, *, is_busy: bool) -> None:
        """Set the guest's rate of writes. A boot resets it to the full rate."""
        boots = len(self._storm.consoles.guest(self._storm.disks[NAME].uuid).boots)
        command = "fast" if is_busy else "slow"
        if (boots, command) != self._pace:
            await self._type(command)
            self._pace = boots, command
            self._storm.journal.write(f"    {NAME} is {command} after {len(self._commits)} transactions")

    async def trim(self) -> None:
        """Let the guest write, delete and trim a file, which must free its space on every replica."""
        await self._type("fill")
        filled = {root: root.stat().st_blocks for root, _ in (await self._files()).values()}
        await self._type("trim")

        async def allocated() -> str:
            freed = min(blocks - root.stat().st_blocks for root, blocks in filled.items()) * 512
            return "" if freed >= _TRIMMED_BYTES else f"a trim of 16 MiB freed {freed} bytes of a replica of {NAME}"

        await self._storm.require("leftovers/trim", allocated)

    async def audit(self) -> None:
        """Pause the guest, and compare each replica with everything that it has acknowledged."""
        storm, lost = self._storm, set[Commit]()
        await follow_manual(storm, "vm", "pause", NAME)
        commits = set(self._commits)
        for machine, (root, data) in (await self._files()).items():
            disk = await asyncio.to_thread(linux.inspect_disk, root)
            problems = ", and ".join(replica_problems(commits, disk, await asyncio.to_thread(inspect_volume, data)))
            storm.journal.check("data/reference-vm", problems and f"the replica of {NAME} on {machine} {problems}")
            lost |= {commit for commit in commits if not disk.contains(commit)}
        storm.journal.observations.lost += len(lost)
        await follow_manual(storm, "vm", "resume", NAME)

    async def _files(self) -> dict[str, tuple[Path, Path]]:
        """Return the root volume and the data volume on each machine with an in-sync replica."""
        storm = self._storm
        replicas = (await storm.read(lambda: read_replicas(storm.api)))[storm.disks[NAME].uuid]
        pools = {machine: storm.deployment.visible_pool(machine) for machine in replicas.machines}
        return {name: (pool / replicas.file(ROOT), pool / replicas.file(VOLUME_NAME)) for name, pool in pools.items()}

    async def _type(self, command: str) -> None:
        """Enter a command on the serial console, and wait until it is done. Raises `NotApplicable`."""
        api, machine, output = self._storm.api, self._storm.deployment.with_role("api")[0], b""
        # The retained log would repeat the answers of earlier months.
        url = f"{api.url(machine, 'api')}/v1/vms/{NAME}/console?last=1"
        try:
            async with (
                asyncio.timeout(BOOT_S),
                aiohttp.ClientSession() as session,
                session.ws_connect(url, ssl=api.tls(machine)) as console,
            ):
                await console.send_bytes(f"{command}\n".encode())
                while f"DONE {command}.".encode() not in output:
                    output += await console.receive_bytes()
        except (aiohttp.ClientError, aiohttp.WSMessageTypeError, TimeoutError) as error:
            raise NotApplicable(f"`{command}` did not finish on the console of {NAME}: {error!r}") from error

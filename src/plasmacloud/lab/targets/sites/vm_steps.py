"""The rig and the steps of ``vm-site-loss``."""

import asyncio
import time
from pathlib import Path
from typing import Any, Final

import msgspec

from plasmacloud.base.tasks import run_all, run_until_first_ends
from plasmacloud.guests import linux
from plasmacloud.guests.linux import Boot, Commit
from plasmacloud.guests.linux.data_volume import VOLUME_BYTES, VOLUME_NAME, inspect_volume
from plasmacloud.guests.linux.recipes import DATA_BYTES, DATA_OFFSET
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.targets.cluster.operator_rig import OperatorRig
from plasmacloud.lab.targets.cluster.year.reference_vm import replica_problems
from plasmacloud.lab.targets.sites.rig import DELAY, Site
from plasmacloud.sandbox.cloud.local_cloud import LocalCloud
from plasmacloud.sandbox.cloud.plan import LONG_TIMERS, CloudPlan, MachinePlan, roles
from plasmacloud.sandbox.network.base import DirectedLink
from plasmacloud.sandbox.network.machines import Machines

_VM: Final = "db"
_TRANSACTIONS: Final = 40
_SETTINGS: Final = LONG_TIMERS | {"PLASMA_POOL_SERVE_OVERCOMMIT": "10000"}  # The VM has a thin volume of 1 TiB.
_SETTINGS.update(PLASMA_HOST_RUN_CPUS="8", PLASMA_HOST_RUN_MEMORY="8GiB")  # Any computer must place 20 idle VMs.


class VmSitesRig(OperatorRig):
    """Two sites of one machine each, and what the guest has printed at either."""

    def __init__(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> None:
        super().__init__(plan, data, recorder)
        self.machines = Machines(["a1", "b1"], self._logs)
        self.first, self.second = self._site("a"), self._site("b")
        self.commits: dict[Commit, float] = {}
        """Each acknowledged transaction, with a time at which it had not been acknowledged yet."""
        self.boots: set[tuple[str, Boot]] = set()
        self._read_s = time.monotonic()

    def _site(self, name: str) -> Site:
        host, tables = f"{name}1", roles("store", "pool", "host", "api")
        directory = self.data.absolute() / name / host
        machine = MachinePlan(host, self.machines.address(host), directory, tables, environment=_SETTINGS)
        (logs := self._logs / f"site-{name}").mkdir()
        cloud = LocalCloud(CloudPlan((machine,)), logs, self.machines, timeout_s=self.plan.recovery_deadline_s)
        return Site(name, cloud, {}, self._logs)

    def read_consoles(self) -> None:
        earlier_s, self._read_s = self._read_s, time.monotonic()
        for site in (self.first, self.second):
            for file in site.directory.glob(f"*/host/vms/{_VM}-*.console"):
                for record in linux.parse_console(file.read_bytes()):
                    if isinstance(record, Boot):
                        self.boots.add((site.name, record))
                    else:
                        self.commits.setdefault(record, earlier_s)

    async def wait_for_commits(self, count: int = _TRANSACTIONS) -> None:
        async def has_committed() -> bool:
            return len(self.commits) >= wanted

        self.read_consoles()
        wanted = len(self.commits) + count
        await self.until("the guest has committed more transactions", has_committed)

    async def wait_for_status(self, site: Site, what: str, **fields: object) -> dict[str, Any]:
        item: dict[str, Any] = {}

        async def matches() -> bool:
            output = (await site.run("site", "status", "-o", "json")).output
            for each in msgspec.json.decode(output)["items"] if output.startswith("{") else ():
                item.update(each)
            return fields.items() <= item.items()

        await self.until(what, matches)
        return item

    async def power_off(self, site: Site) -> float:
        (proof,) = await site.cloud.power_off(*site.cloud.servers)
        self.observe("site-lost", proof.text, ok=proof.landed)
        self.read_consoles()
        return proof.at_ns / 1e9

    async def audit(self, site: Site, what: str) -> None:
        """Compare the disks of a guest that is not running with all transactions that it must have."""
        (data,) = site.directory.glob(f"*/pool/disks/{_VM}-*@{VOLUME_NAME}.raw")
        self.read_consoles()
        disk = await asyncio.to_thread(linux.inspect_disk, data.with_name(data.name.replace(f"@{VOLUME_NAME}", "")))
        survivors = [commit for commit in self.commits if not self.is_lost_with_the_site(commit)]
        problems = ", and ".join(replica_problems(survivors, disk, await asyncio.to_thread(inspect_volume, data)))
        self.observe(
            "intact", f"{what}, the disk {problems or 'has a sound file system and database'}", ok=not problems
        )
        self.count_writes(what, len(survivors), sum(not disk.contains(commit) for commit in survivors))

    def is_lost_with_the_site(self, commit: Commit) -> bool:
        found = min(boot.last_commit for name, boot in self.boots if name == self.second.name)
        return commit.boot == 1 and commit.number > found

    def _close(self) -> None:
        try:
            self.first.keep_logs()
            self.second.keep_logs()
            self.machines.close()
        finally:
            self.first.cloud.close()
            self.second.cloud.close()


async def drive_vm_site_loss(rig: VmSitesRig) -> None:
    async def follow_consoles() -> None:
        while True:
            rig.read_consoles()
            await asyncio.sleep(0.1)

    async def take_steps() -> None:
        for step in (_replicate, _lose_first_site, _return_first_site, _fail_back):
            await step(rig)

    rig.machines.open()
    rig.first.cloud.track_writes("a1", "pool")
    await run_until_first_ends(take_steps(), follow_consoles())


async def _replicate(rig: VmSitesRig) -> None:
    first, second = rig.first, rig.second
    rig.doing("starting both sites")
    image = await asyncio.to_thread(linux.ensure_image)
    await run_all(first.start(), second.start())
    await rig.machines.impair([DirectedLink("a1", "b1"), DirectedLink("b1", "a1")], DELAY)
    await first.plasma("image", "import", image, "--as", "database", "--no-cloud-init")
    disks = "--disk", f"{DATA_OFFSET + DATA_BYTES}B", "--disk", f"{VOLUME_BYTES}B,name={VOLUME_NAME}"
    await first.plasma(
        "vm", "create", "database", _VM, "--memory", f"{linux.MEMORY_MIB}MiB", "--network", "lan", *disks
    )
    await second.cloud.plasma("site", "pair", (await first.cloud.plasma("site", "token")).strip())  # not in the log
    await first.plasma("site", "replicate", _VM)
    await rig.wait_for_commits()
    await rig.wait_for_status(first, "the first copy is complete", problem="", activity="")
    await rig.wait_for_commits()


async def _lose_first_site(rig: VmSitesRig) -> None:
    packets = sum(link.packets for link in (await rig.machines.carried()).values())
    rig.observe("delay", f"{packets} packets between the sites had {DELAY}", ok=packets > 0)
    lost_s = await rig.power_off(rig.first)
    rig.doing("promoting the second site")
    began_s = time.monotonic()
    await rig.second.plasma("site", "promote", _VM, "--yes")
    rig.measure("promotion_ms", began_s)
    await rig.wait_for_commits(1)
    rig.measure("first_commit_ms", began_s)
    lost = [at_s for commit, at_s in rig.commits.items() if rig.is_lost_with_the_site(commit)]
    rpo_ms, rto_ms = 1000 * (lost_s - min([lost_s, *lost])), rig.workload.times["promotion_ms"][0]
    rig.workload.times["vm_rpo_ms"] = [rpo_ms]
    rig.observe(
        "rpo", f"{rpo_ms:.0f} ms, {len(lost)} transactions", ok=rpo_ms <= rig.plan.threshold("unreplicated_max_ms")
    )
    rig.observe(
        "rto", f"the VM ran {rto_ms:.0f} ms after the command began", ok=rto_ms <= rig.plan.threshold("rto_max_ms")
    )


async def _return_first_site(rig: VmSitesRig) -> None:
    """The first site returns while the second is unreachable, so it cannot learn of the promotion at once."""
    first, second = rig.first, rig.second

    async def is_held() -> bool:
        return "the other site may have taken it over" in (await first.run("vm", "show", _VM)).output

    await rig.power_off(second)
    await run_all(rig.audit(second, "after the promotion"), first.start())
    await rig.until("the first site holds its VM back", is_held)
    boots = sum(name == first.name for name, _ in rig.boots)
    rig.observe("held", "the returning site waits for the second site", ok=boots == 1)
    await second.start()
    await rig.wait_for_status(first, "the first site is fenced", role="fenced")
    await rig.wait_for_commits(1)
    (root,) = first.directory.glob(f"*/pool/disks/{_VM}-????????.raw")
    disk = await asyncio.to_thread(linux.inspect_disk, root)
    is_kept = all(disk.contains(commit) == (commit.boot == 1) for commit in rig.commits)
    is_off = sum(name == first.name for name, _ in rig.boots) == 1
    rig.observe("fenced", "the first site has not booted the VM, and keeps its unsent writes", ok=is_kept and is_off)


async def _fail_back(rig: VmSitesRig) -> None:
    first, second = rig.first, rig.second
    await first.plasma("site", "demote", _VM, "--yes")
    await rig.wait_for_status(second, "the first site has caught up", problem="", activity="")
    rig.doing("failing back")
    began_s = time.monotonic()
    await second.plasma("site", "switchover", _VM, "--yes")
    rig.measure("switchover_ms", began_s)
    await rig.wait_for_commits(1)
    status, output = await first.run("site", "compare", _VM)
    rig.observe("sites-equal", output.strip()[-200:], ok=not status)
    await first.plasma("vm", "pause", _VM)
    await rig.audit(first, "after the failback")

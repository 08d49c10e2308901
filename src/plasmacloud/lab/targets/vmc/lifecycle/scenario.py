"""The plan and the verdict of `vm-lifecycle`."""

from pathlib import Path
from typing import ClassVar

from msgspec.structs import replace

from plasmacloud.lab.engine.checks import Case, check_completed, check_fault_landed
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.engine.suite import AnyRig, WriteCounts
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.lifecycle import observations as seen
from plasmacloud.lab.targets.vmc.lifecycle.checks import check_boots, check_commands, check_disks, lost_ticks
from plasmacloud.lab.targets.vmc.lifecycle.rig import LifecycleRig
from plasmacloud.lab.targets.vmc.lifecycle.steps import CUTS, Lifecycle
from plasmacloud.lab.targets.vmc.rig import VmRig
from plasmacloud.lab.targets.vmc.scenarios import VmHostDeath
from plasmacloud.verify.checks import Check
from plasmacloud.verify.files import read_optional_lines

_OVMF = ("/usr/share/OVMF", "/usr/share/edk2")


class VmLifecycle(VmHostDeath):
    """Cuts the power of a guest's host, which is also its disk's primary, during and after each operation."""

    name = "vm-lifecycle"
    target_is = "three hosts with QEMU, each with a storage server"
    must_hold = (
        "a guest is installed from an ISO under UEFI, gets disks, is grown, snapshotted, rolled back and cloned: "
        "a power cut during or after any step leaves its data right"
    )
    default_trials = len(CUTS)
    goes_first = False
    thresholds: ClassVar[dict[str, float]] = {}
    storages = names.HOSTS
    event = ""

    def missing(self) -> str | None:
        has_firmware = any(Path(directory).is_dir() for directory in _OVMF)
        return super().missing() or (None if has_firmware else "no UEFI firmware (on Debian: apt-get install ovmf)")

    def plan(self, request: RunRequest) -> ScenarioPlan:
        plan = super().plan(request)
        return replace(plan, trials=min(plan.trials, len(CUTS)), clients=1, options={**plan.options, "vms": "1"})

    def rig_class(self, plan: ScenarioPlan) -> type[VmRig]:
        return LifecycleRig

    async def drive(self, rig: AnyRig) -> None:
        assert isinstance(rig, LifecycleRig)
        await Lifecycle(rig).drive()

    def judge(self, case: Case, directory: Path) -> list[Check]:
        return [
            check_boots(
                read_optional_lines(directory / seen.BOOTS, seen.BootSeen),
                read_optional_lines(directory / seen.RESTORES, seen.Restore),
            ),
            check_disks(read_optional_lines(directory / seen.DISKS, seen.DiskSeen)),
            check_commands(read_optional_lines(directory / seen.COMMANDS, seen.CommandSeen)),
            check_fault_landed(case),
            check_completed(case, case.plan.trials),
        ]

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        return {"rejoin_ms": case.rejoins_ms}

    def counts(self, case: Case, directory: Path) -> WriteCounts:
        lost = lost_ticks(
            read_optional_lines(directory / seen.BOOTS, seen.BootSeen),
            read_optional_lines(directory / seen.RESTORES, seen.Restore),
        )
        acknowledged = case.outcomes.ok
        return WriteCounts(
            acknowledged=acknowledged, refused=0, unknown=0, lost=lost, read_back=max(0, acknowledged - lost)
        )

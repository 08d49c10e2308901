"""The suites of the server room."""

from pathlib import Path
from typing import ClassVar, Final

from msgspec.structs import replace

from plasmacloud.lab.engine.checks import Case, experiment_checks
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.targets.vmc import checks as vm_checks
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.failovers import Evidence, failovers
from plasmacloud.lab.targets.vmc.host_faults import NewFault
from plasmacloud.lab.targets.vmc.observations import Interruption
from plasmacloud.lab.targets.vmc.room import checks
from plasmacloud.lab.targets.vmc.room.faults import (
    SWITCH_REBOOTS_S,
    UNPLUGGED_S,
    PowerCutBesideGuests,
    RebootSwitch,
    ReplugCable,
)
from plasmacloud.lab.targets.vmc.scenarios import VmHostDeath
from plasmacloud.lab.targets.vmc.zones.checks import last_stay
from plasmacloud.sandbox.cloud.plan import DEFAULT_RESTART_DELAY_S
from plasmacloud.verify.checks import Check, Verdict
from plasmacloud.verify.files import read_optional_lines

_OTHERS_MAX_MS: Final = 5000
"""The lease of 3 s, an election in the store, and the promotion of a replica."""


class VmNeighbourDeath(VmHostDeath):
    """Cuts the power of one machine, and measures what that costs the guests of the other two."""

    name = "vm-neighbour-death"
    must_hold = (
        "a machine with one link loses power: its VM restarts after the restart delay, and the other hosts' guests "
        "stall only until their disks have failed over"
    )
    default_trials = 4
    goes_first = False
    storages = names.HOSTS
    restart_delay_s = DEFAULT_RESTART_DELAY_S
    thresholds: ClassVar[dict[str, float]] = {
        "rto_p50_ms": 20_000,
        "rto_max_ms": 25_000,
        "others_max_ms": _OTHERS_MAX_MS,
    }
    fault: NewFault = PowerCutBesideGuests

    def plan(self, request: RunRequest) -> ScenarioPlan:
        plan, vms = super().plan(request), len(names.HOSTS)
        return replace(plan, clients=vms, recovery_deadline_s=90.0, options={**plan.options, "vms": str(vms)})

    def load(self, case: Case, directory: Path) -> Evidence:
        evidence = super().load(case, directory)
        boots = {(each.trial, vm): was.boot for each in evidence.situations for vm, was in each.vms.items()}
        consoles = {key: last_stay(ticks, boots[key]) for key, ticks in evidence.consoles.items()}
        return replace(evidence, consoles=consoles)

    def judge(self, case: Case, directory: Path) -> list[Check]:
        first, *others = super().judge(case, directory)
        return [first, checks.check_other_stalls(case, self.load(case, directory)), *others]

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        stalls = [ms for _, ms in checks.other_stalls_ms(case, self.load(case, directory))]
        return super().distributions(case, directory) | {"others_ms": stalls}


class VmCableReplug(VmNeighbourDeath):
    """Unplugs one machine's only cable for less than the restart delay."""

    name = "vm-cable-replug"
    must_hold = (
        "a machine's only cable is out for 10, 5 or 3 s: no guest restarts or loses a write, and all write again "
        "within 3 s of its return"
    )
    default_trials = len(UNPLUGGED_S)
    goes_first = True
    thresholds: ClassVar[dict[str, float]] = {"writing_max_ms": 3000, "others_max_ms": _OTHERS_MAX_MS}
    event = "cable replugged"
    fault: NewFault = ReplugCable

    def judge(self, case: Case, directory: Path) -> list[Check]:
        evidence = self.load(case, directory)
        hit = failovers(case, evidence)
        return [
            checks.check_no_restart(case, evidence),
            checks.check_writing_again(case, self._resumption_times(case, directory, evidence)),
            *([] if self.fault().hits_all else [checks.check_other_stalls(case, evidence)]),
            vm_checks.check_rpo(hit, evidence),
            vm_checks.check_one_writer(hit, evidence),
            vm_checks.check_runs_once(evidence),
            *experiment_checks(case),
        ]

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        evidence = self.load(case, directory)
        return {
            "writing_ms": [ms for ms in self._resumption_times(case, directory, evidence).values() if ms is not None],
            "others_ms": [ms for _, ms in checks.other_stalls_ms(case, evidence)],
        }

    def headline(self, judgement: ScenarioResult) -> str:
        """Describe the result, claiming only what passed."""
        verdicts = {check.name: check.verdict for check in judgement.checks}
        if verdicts.get("no-restart") is Verdict.FAIL:
            return f"{self.event}: GUESTS WERE RESTARTED"
        if verdicts.get("no-restart") is not Verdict.PASS or not (times := judgement.distributions.get("writing_ms")):
            return ""
        parts = [f"{self.event}: no guest was restarted"]
        if verdicts["writing-again"] is Verdict.PASS:
            parts.append(f"all wrote again within {max(times) / 1e3:.1f} s of the network's return")
        if Verdict.FAIL in (verdicts["writing-again"], verdicts.get("others-stall")):
            parts.append("WRITES STALLED FOR TOO LONG")
        if verdicts["rpo"] is Verdict.PASS:
            parts.append("no acknowledged write lost")
        elif judgement.lost:
            parts.append(f"{judgement.lost} ACKNOWLEDGED WRITES LOST")
        return "; ".join(parts)

    def _resumption_times(self, case: Case, directory: Path, evidence: Evidence) -> dict[int, float | None]:
        outages = read_optional_lines(directory / names.INTERRUPTIONS, Interruption)
        return checks.resumption_times(case, evidence, outages)


class VmSwitchReboot(VmCableReplug):
    """Reboots the only switch, which takes the store's quorum and every lease away."""

    name = "vm-switch-reboot"
    must_hold = (
        "the switch is off for 5, 30 or 120 s, and a port may return up to 45 s late: no guest restarts or loses a "
        "write, and all write again within 3 s of the last port"
    )
    default_trials = len(SWITCH_REBOOTS_S)
    goes_first = False
    thresholds: ClassVar[dict[str, float]] = {"writing_max_ms": 3000}
    event = "switch rebooted"
    fault = RebootSwitch


ROOM_SUITES: Final = (VmCableReplug(), VmSwitchReboot(), VmNeighbourDeath())

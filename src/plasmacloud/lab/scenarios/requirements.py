"""What a scenario needs of the machine. Tried, not guessed: kernels, containers and policies differ."""

from plasmacloud.lab.engine.target import Target
from plasmacloud.lab.sandbox.clocks.wall_clock import clocks_problem
from plasmacloud.lab.sandbox.disks.small_disk import small_disks_problem
from plasmacloud.lab.sandbox.disks.syncs import syncs_problem
from plasmacloud.lab.scenarios.base import Scenario


def why_not_here(scenario: Scenario, target: Target) -> str | None:
    """Why a scenario cannot run on this machine, with this target; None when it can."""
    if scenario.only_cuts and (problem := target.uncuttable()):
        return problem
    if scenario.syncs and (problem := syncs_problem()):
        return problem
    if scenario.small_disks and (problem := small_disks_problem()):
        return problem
    return clocks_problem() if scenario.clocks else None

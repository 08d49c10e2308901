"""The machine features that scenarios need. They are probed, because kernels, containers and policies differ."""

from plasmacloud.lab.engine.target import Target
from plasmacloud.lab.scenarios.base import Scenario
from plasmacloud.sandbox.clocks.wall_clock import clocks_problem
from plasmacloud.sandbox.disks.small_disk import small_disks_problem
from plasmacloud.sandbox.disks.syncs import syncs_problem


def why_not_here(scenario: Scenario, target: Target) -> str | None:
    """Return why a scenario cannot run with this target on this machine, or None if it can."""
    if scenario.only_cuts and (problem := target.uncuttable()):
        return problem
    if scenario.syncs and (problem := syncs_problem()):
        return problem
    if scenario.small_disks and (problem := small_disks_problem()):
        return problem
    return clocks_problem() if scenario.clocks else None

"""Reads the schedule of a cluster storm from a file, and keeps it in a plan."""

from difflib import get_close_matches
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.scenarios.storm.planned_schedule import OPTION
from plasmacloud.lab.scenarios.storm.schedule import FILE, content_lines, decode_line, encode
from plasmacloud.lab.targets.cluster.storm.faults import FAULTS
from plasmacloud.lab.targets.cluster.storm.operations import OPERATIONS
from plasmacloud.lab.targets.cluster.storm.schedule import AUDIT, ClusterHeader, ClusterSchedule, Step

RELEASED: Final = "released"
"""The plan option with the path of the installation under test, if that is not this program."""


def check_step_name(name: str, where: str) -> None:
    """Raise `ConfigError` unless a step of this name exists."""
    known = [*sorted(OPERATIONS), *FAULTS, AUDIT]
    if name not in known:
        hint = f"use one of {', '.join(get_close_matches(name, known) or known)}"
        raise ConfigError(f"{where}: unknown operation or fault {name!r}", hint=hint)


def decode_cluster_schedule(text: str, file: str) -> ClusterSchedule:
    """Parse a schedule. Raises `ConfigError` with the number of the invalid line."""
    first, *rest = content_lines(text, file)
    header, steps = decode_line(file, *first, ClusterHeader), []
    for name in header.equipped_for:
        check_step_name(name, f"{file}: line {first[0]}")
    for number, line in rest:
        steps.append(step := decode_line(file, number, line, Step))
        check_step_name(step.do, f"{file}: line {number}")
        if step.machine == "h4" and header.nodes < 4:
            raise ConfigError(f"{file}: line {number}: a cluster of {header.nodes} machines has no h4")
    if not steps:
        raise ConfigError(f"{file}: the schedule has a header but no steps")
    return ClusterSchedule(header, ()).with_faults(steps)


def cluster_schedule_of(plan: ScenarioPlan) -> ClusterSchedule:
    return decode_cluster_schedule(plan.options[OPTION], FILE)


def with_cluster_schedule(plan: ScenarioPlan, schedule: ClusterSchedule) -> ScenarioPlan:
    options = {**plan.options, OPTION: encode(schedule)}
    return replace(plan, trials=len(schedule.rounds), nodes=schedule.header.nodes, options=options)

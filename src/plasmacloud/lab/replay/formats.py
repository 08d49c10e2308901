"""Chooses between the schedule format of a store's storm and that of a cluster storm."""

import contextlib
from pathlib import Path

import msgspec

from plasmacloud.base.files.text_file import read_text_file
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.scenarios.storm.planned_schedule import schedule_of, with_schedule
from plasmacloud.lab.scenarios.storm.schedule import AnySchedule, Schedule, content_lines, decode
from plasmacloud.lab.targets.cluster.storm.planned_schedule import (
    cluster_schedule_of,
    decode_cluster_schedule,
    with_cluster_schedule,
)
from plasmacloud.lab.targets.cluster.storm.schedule import TARGET, ClusterSchedule


def read_schedule(file: Path) -> Schedule | ClusterSchedule:
    """Read a schedule in the format of the target that its header names. Raises `ConfigError`."""
    text = read_text_file(file)
    with contextlib.suppress(msgspec.DecodeError):
        if msgspec.json.decode(content_lines(text, str(file))[0][1], type=dict).get("target") == TARGET:
            return decode_cluster_schedule(text, str(file))
    return decode(text, str(file))


def planned_schedule(plan: ScenarioPlan) -> Schedule | ClusterSchedule:
    """Return the schedule that a plan runs."""
    return cluster_schedule_of(plan) if plan.target == TARGET else schedule_of(plan)


def plan_with(plan: ScenarioPlan, schedule: AnySchedule) -> ScenarioPlan:
    """Return the plan with another schedule of the same format."""
    if isinstance(schedule, ClusterSchedule):
        return with_cluster_schedule(plan, schedule)
    assert isinstance(schedule, Schedule)
    return with_schedule(plan, schedule)


def named_checks(schedule: AnySchedule) -> frozenset[str]:
    """Return the check whose failure the schedule was saved for, if it names one."""
    return frozenset({schedule.header.finding} - {""} if isinstance(schedule, ClusterSchedule) else ())

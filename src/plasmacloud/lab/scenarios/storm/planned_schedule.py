"""The schedule of a plan: the one embedded in it, or otherwise one generated from its seed."""

from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.plan import TARGET_FILE, UNCUT, ScenarioPlan
from plasmacloud.lab.scenarios.storm.generator import draw
from plasmacloud.lab.scenarios.storm.schedule import CUTS, FILE, Header, Kind, Schedule, decode, encode

OPTION: Final = "schedule"
"""The plan option that holds the text of a schedule."""


def possible_kinds(plan: ScenarioPlan) -> tuple[Kind, ...]:
    """Return the kinds of fault that apply to the plan's target.

    A user-defined service is frozen only if it declares an election timeout, and thereby promises to survive that.
    """
    silent = TARGET_FILE not in plan.options or plan.traits.election_timeout_ms > 0
    return tuple(
        kind for kind in Kind if (kind not in CUTS or UNCUT not in plan.options) and (kind is not Kind.FREEZE or silent)
    )


def schedule_of(plan: ScenarioPlan) -> Schedule:
    """Return the plan's schedule. The same plan always gives the same schedule."""
    if OPTION in plan.options:
        return decode(plan.options[OPTION], FILE)
    faults = draw(
        plan.seed,
        nodes=plan.nodes,
        rounds=plan.trials,
        kinds=possible_kinds(plan),
        election_timeout_s=plan.traits.election_timeout_ms / 1000,
    )
    return Schedule(Header(plan.target, plan.nodes, plan.seed), faults)


def with_schedule(plan: ScenarioPlan, schedule: Schedule) -> ScenarioPlan:
    """Return the plan with the schedule embedded. Raises `ConfigError` if the target cannot run it."""
    if schedule.header.nodes != plan.nodes:
        raise ConfigError(f"the schedule is for {schedule.header.nodes} nodes, and {plan.target} has {plan.nodes}")
    cuts = sorted({fault.fault for fault in schedule.faults} & CUTS)
    if cuts and not CUTS & {*possible_kinds(plan)}:
        raise ConfigError(f"cannot inject {', '.join(cuts)} into {plan.target}: {plan.options[UNCUT]}")
    options = {**plan.options, OPTION: encode(schedule)}
    return msgspec.structs.replace(plan, trials=len(schedule.rounds), options=options)

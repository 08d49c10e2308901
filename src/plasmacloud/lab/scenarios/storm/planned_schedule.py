"""Which schedule a plan means: the one that it brings, or else the one that is drawn from its seed. Pure."""

from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.plan import UNCUT, ScenarioPlan
from plasmacloud.lab.scenarios.storm.generator import draw
from plasmacloud.lab.scenarios.storm.schedule import CUTS, FILE, Header, Kind, Schedule, decode, encode
from plasmacloud.lab.targets.service.target import TEXT

OPTION: Final = "schedule"
"""The option of a plan that has the text of a schedule."""


def possible_kinds(plan: ScenarioPlan) -> tuple[Kind, ...]:
    """What can be done to the nodes of a target. Only a service that says after how long a silent leader is replaced
    promises to survive a silent node."""
    silent = TEXT not in plan.options or plan.traits.election_timeout_ms > 0
    return tuple(
        kind for kind in Kind if (kind not in CUTS or UNCUT not in plan.options) and (kind is not Kind.FREEZE or silent)
    )


def schedule_of(plan: ScenarioPlan) -> Schedule:
    """The schedule. The same plan always has the same."""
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
    """The plan with another schedule. Raises `ConfigError` when it cannot be carried out."""
    if schedule.header.nodes != plan.nodes:
        raise ConfigError(f"the schedule is for {schedule.header.nodes} nodes, and {plan.target} has {plan.nodes}")
    cuts = sorted({fault.fault for fault in schedule.faults} & CUTS)
    if cuts and not CUTS & {*possible_kinds(plan)}:
        raise ConfigError(f"{', '.join(cuts)} cannot be done to {plan.target}: {plan.options[UNCUT]}")
    options = {**plan.options, OPTION: encode(schedule)}
    return msgspec.structs.replace(plan, trials=len(schedule.rounds), options=options)

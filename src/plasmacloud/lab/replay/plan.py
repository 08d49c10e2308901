"""The plan for replaying a storm, from a schedule file or from the evidence of an earlier run."""

from pathlib import Path

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.plan import FULL, UNCUT, ScenarioPlan
from plasmacloud.lab.engine.recorder import PLAN, load_plan
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.planner import make_plans
from plasmacloud.lab.registry.targets import TARGET_NAMES, find_target
from plasmacloud.lab.scenarios.storm.planned_schedule import schedule_of, with_schedule
from plasmacloud.lab.scenarios.storm.scenarios import Storm
from plasmacloud.lab.scenarios.storm.schedule import FILE, Header, Schedule, open_schedule
from plasmacloud.lab.targets.service.target_file import described_target


def replay_plan(source: Path, target: str | None = None) -> ScenarioPlan:
    """Return the plan that replays ``source``, which is an evidence directory or a schedule file.

    ``target`` overrides the target named in the schedule. Raises `ConfigError` if the replay cannot run.
    """
    if not source.is_dir():
        return _plan_for(open_schedule(source), target)
    plan = load_plan(find_storm(source) / PLAN)
    schedule = schedule_of(plan)
    if target is not None:
        return _plan_for(schedule, target)
    system = described_target(plan) or find_target(plan.target)
    if problem := system.missing():
        raise ConfigError(f"the target {system.name} cannot run here: {problem}")
    options = {name: value for name, value in plan.options.items() if name != UNCUT}
    if problem := system.uncuttable():  # The evidence may come from another machine.
        options[UNCUT] = problem
    return with_schedule(msgspec.structs.replace(plan, target_version=system.version(), options=options), schedule)


def find_storm(evidence: Path) -> Path:
    """Return the directory of the storm in a run's evidence. Raises `ConfigError` unless there is exactly one."""
    found = [evidence] if (evidence / FILE).exists() else sorted(path.parent for path in evidence.glob(f"*/*/{FILE}"))
    if not found:
        raise ConfigError(f"there is no storm in {evidence}", hint="record one with: plasma lab run storm")
    if len(found) > 1:
        raise ConfigError(
            f"there are {len(found)} storms in {evidence}", hint=f"choose one: {', '.join(map(str, found))}"
        )
    return found[0]


def _plan_for(schedule: Schedule, target: str | None) -> ScenarioPlan:
    header = schedule.header
    name = target or header.target
    if target is None and not name.endswith(".toml") and name not in TARGET_NAMES:
        hint = f"use one of {', '.join(TARGET_NAMES)}, or the target file of your service"
        raise ConfigError(f"{name!r} is not a built-in target; specify the target with --target", hint=hint)
    request = RunRequest(
        scenarios=(Storm.name,),
        targets=(name,),
        preset=FULL,
        trials=None,
        seed=header.seed,
        nodes=3 if name.endswith(".toml") else header.nodes,  # A target file sets its own node count.
        clients=None,
        rate_per_s=None,
        op_timeout_ms=None,
        thresholds={},
    )
    (plan,), _ = make_plans(request)
    return with_schedule(plan, Schedule(Header(name, header.nodes, header.seed), schedule.faults))

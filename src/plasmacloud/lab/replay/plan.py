"""The plan for replaying a storm, from a schedule file or from the evidence of an earlier run."""

from pathlib import Path

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.plan import FULL, UNCUT, ScenarioPlan
from plasmacloud.lab.engine.recorder import PLAN, load_plan
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.planner import make_plans
from plasmacloud.lab.registry.targets import TARGET_NAMES, find_target
from plasmacloud.lab.replay.formats import plan_with, planned_schedule, read_schedule
from plasmacloud.lab.scenarios.storm.planned_schedule import with_schedule
from plasmacloud.lab.scenarios.storm.scenarios import Storm
from plasmacloud.lab.scenarios.storm.schedule import FILE, Header, Schedule
from plasmacloud.lab.targets.cluster.storm.planned_schedule import RELEASED
from plasmacloud.lab.targets.cluster.storm.schedule import ClusterSchedule
from plasmacloud.lab.targets.cluster.storm.suite import ClusterStorm, RbdClusterStorm
from plasmacloud.lab.targets.service.target_file import described_target


def replay_plan(source: Path, target: str | None = None, released: Path | None = None) -> ScenarioPlan:
    """Return the plan that replays ``source``, which is an evidence directory or a schedule file.

    ``target`` overrides the target named in the schedule, and ``released`` the installation that a cluster storm
    tests. Raises `ConfigError` if the replay cannot run.
    """
    plan = load_plan(find_storm(source) / PLAN) if source.is_dir() else None
    schedule = read_schedule(source) if plan is None else planned_schedule(plan)
    if isinstance(schedule, ClusterSchedule):
        if target not in (None, ClusterStorm.target):
            raise ConfigError(f"a cluster storm cannot run on {target}", hint="choose an installation with --released")
        return _cluster_plan(schedule, plan, released)
    if released is not None:
        raise ConfigError("--released applies only to the schedule of a cluster storm")
    if plan is None or target is not None:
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
    files = [*evidence.glob(f"*/*/{FILE}"), *evidence.glob(f"{ClusterStorm.name}*/{FILE}")]
    found = [evidence] if (evidence / FILE).exists() else sorted(path.parent for path in files)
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
    nodes = 3 if name.endswith(".toml") else header.nodes  # A target file sets its own node count.
    (plan,), _ = make_plans(_request(Storm.name, name, header.seed, nodes))
    return with_schedule(plan, Schedule(Header(name, header.nodes, header.seed), schedule.faults))


def _cluster_plan(schedule: ClusterSchedule, recorded: ScenarioPlan | None, released: Path | None) -> ScenarioPlan:
    """Plan a cluster storm, with the limits and the installation of the ``recorded`` run if there is one."""
    if released is None and recorded is not None and RELEASED in recorded.options:
        released = Path(recorded.options[RELEASED])
    suite = RbdClusterStorm() if schedule.header.ceph else ClusterStorm()
    request = _request(suite.name, suite.target, schedule.header.seed, schedule.header.nodes)
    plan = suite.plan(msgspec.structs.replace(request, released=released))
    if recorded is not None:
        plan = msgspec.structs.replace(plan, thresholds=recorded.thresholds, options=recorded.options | plan.options)
    return plan_with(plan, schedule)


def _request(scenario: str, target: str, seed: int, nodes: int) -> RunRequest:
    return RunRequest(
        scenarios=(scenario,),
        targets=(target,),
        preset=FULL,
        trials=None,
        seed=seed,
        nodes=nodes,
        clients=None,
        rate_per_s=None,
        op_timeout_ms=None,
        thresholds={},
    )

"""Conversion of a run request into plans: which scenarios run on which targets, with how many trials."""

from collections import defaultdict
from collections.abc import Mapping, Sequence

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.coverage import Coverage, Omission
from plasmacloud.lab.engine.plan import DEMO, NETWORK, UNCUT, ScenarioPlan
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.engine.suite import Suite
from plasmacloud.lab.engine.target import Target
from plasmacloud.lab.registry.scenarios import SCENARIOS, find_scenario
from plasmacloud.lab.registry.suites import SUITES
from plasmacloud.lab.registry.targets import find_target
from plasmacloud.lab.scenarios.base import Scenario
from plasmacloud.lab.scenarios.requirements import why_not_here
from plasmacloud.lab.scenarios.storm.duration import minutes_for, rate_for, rounds_for
from plasmacloud.lab.scenarios.storm.scenarios import Storm
from plasmacloud.lab.targets.previous_release import RELEASED_HINT, why_missing

DEFAULT_TARGET = "chainfire"
COMPARISON_TARGETS = ("etcd", "etcd-tuned")
COMPARISON_SCENARIO = "leader-kill"
COMPARISON_TRIALS = 3
"""The demo adds this comparison: a result means more next to another system's on the same machine."""
_PROVIDE = "provide what is missing and run the lab again; in a checkout, `./dev lab` fetches the common programs"
_OTHER_MACHINE = "run the lab on a machine that allows this, such as Linux 5.9 or newer outside a container"


def make_plans(request: RunRequest) -> tuple[list[ScenarioPlan], Coverage]:
    """Return the plans in order, and what they leave out. Raises `ConfigError` if the request cannot be run."""
    checks_own_size = request.scenarios in (("cluster-storm",), ("cluster-storm-rbd",), ("cluster-scale",))
    if (request.nodes < 3 or request.nodes % 2 == 0) and not checks_own_size:
        raise ConfigError(f"cannot test a cluster of {request.nodes} nodes", hint="use 3, 5 or 7 nodes")
    _check_thresholds(request.thresholds)
    own = {suite.target for suite in SUITES.values()}
    general = tuple(name for name in request.targets if name not in own)
    names = tuple(name for name in request.scenarios if name not in SUITES)
    plans: list[ScenarioPlan] = []
    coverage = Coverage()
    if names or (not request.scenarios and (general or not request.targets)):
        plans += _scenario_plans(request, names or request.preset.scenarios or tuple(SCENARIOS), general, coverage)
        for target, own_names in request.preset.on_targets.items() if not names and not request.targets else ():
            plans += _scenario_plans(request, own_names, (target,), coverage)
    elif general:
        raise ConfigError(f"{', '.join(request.scenarios)} cannot run on {', '.join(general)}", hint=_suite_targets())
    first: list[ScenarioPlan] = []
    for suite in _suites(request):
        name = f"{suite.target}/{suite.name}"
        problem = suite.missing_for(request) if suite.name not in request.scenarios else None
        if problem is not None:
            coverage.omitted.append(Omission(name, problem, _PROVIDE))
        else:
            (first if suite.goes_first else plans).append(suite.plan(request))
            coverage.omitted.extend(Omission(name, substitute, _PROVIDE) for substitute in suite.substitutions())
            coverage.remarks.extend(suite.remarks())
    plans = [*first, *plans]
    if request.preset is DEMO and not request.targets and not request.scenarios:
        _add_comparison(request, plans, coverage)
    if not plans:
        reasons = [*(f"{each.name}: {each.cause}" for each in coverage.omitted), *coverage.remarks]
        raise ConfigError(f"nothing to run: {'; '.join(reasons) or 'these targets have no such scenarios'}")
    return plans, coverage


def _suites(request: RunRequest) -> list[Suite]:
    """Return the suites that were named, otherwise those of the named targets, otherwise those of the preset."""
    if request.scenarios:
        return [SUITES[name] for name in dict.fromkeys(request.scenarios) if name in SUITES]
    if request.targets:
        return [suite for suite in SUITES.values() if suite.target in request.targets and not suite.when_asked]
    return [SUITES[name] for name in request.preset.suites]


def _suite_targets() -> str:
    return "; ".join(f"{suite.name} runs on {suite.target}" for suite in SUITES.values())


def _scenario_plans(
    request: RunRequest, names: Sequence[str], targets: Sequence[str], coverage: Coverage
) -> list[ScenarioPlan]:
    scenarios = [find_scenario(name) for name in dict.fromkeys(names)]
    if request.targets and not targets:
        raise ConfigError(f"{', '.join(names)} cannot run on {', '.join(request.targets)}", hint=_suite_targets())
    own = [each.only_on or DEFAULT_TARGET for each in scenarios if each.name in request.scenarios]
    systems = [find_target(name) for name in dict.fromkeys(targets or own or [DEFAULT_TARGET])]
    for each in scenarios:
        if targets and each.name in request.scenarios and each.only_on and each.only_on not in targets:
            raise ConfigError(f"{each.name} runs on {each.only_on} only")
    for target in systems:
        if sum(other.name == target.name for other in systems) > 1:
            raise ConfigError(f"two targets are called {target.name}", hint="rename one of them in its target file")
        problem = target.missing()
        if problem:
            raise ConfigError(f"the target {target.name} cannot run here: {problem}")
    for target in systems:
        coverage.remarks.extend(lacking(target, [each for each in scenarios if each.name not in request.scenarios]))
    return [
        _plan(request, target, scenario)
        for target in systems
        for scenario in scenarios
        if scenario.only_on == target.name or (not scenario.only_on and (targets or target.name == DEFAULT_TARGET))
        if _can_run(request, target, scenario, coverage)
    ]


def by_default(target: Target, scenario: Scenario) -> bool:
    """Return whether a scenario that can run on the target also runs when the user does not name it."""
    return not (scenario.when_asked or (scenario.any_node and target.names_leader))


def lacking(target: Target, scenarios: Sequence[Scenario]) -> list[str]:
    """Return one line for each requirement that the target lacks, with the scenarios that need it."""
    needed: dict[str, list[str]] = defaultdict(list)
    for scenario in scenarios:
        need = target.lacks(scenario.name)
        if need is not None and not scenario.only_on:
            needed[need].append(scenario.name)
    return [f"not run on {target.name}: {', '.join(names)}: {need}" for need, names in needed.items()]


def _can_run(request: RunRequest, target: Target, scenario: Scenario, coverage: Coverage) -> bool:
    """Return whether a scenario can run on a target. Raises `ConfigError` if it cannot but was requested by name."""
    need = target.lacks(scenario.name)
    if need is not None:
        if scenario.name in request.scenarios:
            raise ConfigError(f"{scenario.name} cannot run on {target.name}: {need}")
        return False
    if not by_default(target, scenario) and scenario.name not in request.scenarios:
        return False
    if scenario.watches and not target.has_watches:
        if scenario.name in request.scenarios:
            raise ConfigError(f"{scenario.name} cannot run on {target.name}: the target has no watches or leases")
        return False
    if problem := why_not_here(scenario, target):
        if scenario.name in request.scenarios:
            raise ConfigError(f"{scenario.name} cannot run on {target.name}: {problem}")
        coverage.omitted.append(Omission(f"{target.name}/{scenario.name}", problem, _OTHER_MACHINE))
        return False
    if isinstance(scenario, Storm) and (problem := target.uncuttable()):
        limit = f"{scenario.name} runs without network partitions: {problem}"
        if target.lacks("partition"):
            coverage.remarks.append(limit)
        else:
            coverage.omitted.append(Omission(f"{target.name}/{scenario.name}", limit, _OTHER_MACHINE))
    if not scenario.upgrades:
        return True
    if target.released_as([]) is None:
        if scenario.name in request.scenarios:
            raise ConfigError(f"{scenario.name} cannot run on {target.name}: the target has no earlier release")
        return False
    problem = why_missing(request.released)
    if problem is not None:
        if scenario.name in request.scenarios:
            raise ConfigError(f"{scenario.name} has no release to upgrade from: {problem}", hint=RELEASED_HINT)
        coverage.omitted.append(Omission(f"{target.name}/{scenario.name}", problem, RELEASED_HINT))
    return problem is None


def _add_comparison(request: RunRequest, plans: list[ScenarioPlan], coverage: Coverage) -> None:
    shorter = msgspec.structs.replace(request, trials=request.trials or COMPARISON_TRIALS)
    for other in map(find_target, COMPARISON_TARGETS):
        problem = other.missing()
        if problem:
            coverage.remarks.append(f"no comparison with {other.name}: {problem}")
        else:
            plan = _plan(shorter, other, SCENARIOS[COMPARISON_SCENARIO])
            plans.append(msgspec.structs.replace(plan, reference=True))


def _plan(request: RunRequest, target: Target, scenario: Scenario) -> ScenarioPlan:
    preset = request.preset
    trials = scenario.default_trials
    if trials > 1:
        trials = request.trials or preset.trials.get(scenario.name, trials)
    wished_per_s = request.rate_per_s or target.rate_per_s
    rate_per_s = min(wished_per_s, scenario.rate_max_per_s)
    if isinstance(scenario, Storm):
        minutes = request.minutes or minutes_for(trials)
        rate_per_s = min(rate_per_s, rate_for(minutes))
        trials = rounds_for(request.minutes, rate_per_s) if request.minutes else trials
    op_timeout_ms = request.op_timeout_ms or max(target.op_timeout_ms, scenario.op_timeout_min_ms)
    clients = _clients(request.clients if rate_per_s == wished_per_s else None, rate_per_s, op_timeout_ms)
    prefix = f"{scenario.name}."
    changed = {
        name.removeprefix(prefix): value for name, value in request.thresholds.items() if name.startswith(prefix)
    }
    own = {name: limit for name, limit in target.thresholds(scenario.name).items() if name in scenario.thresholds}
    plan = ScenarioPlan(
        target=target.name,
        target_version=target.version(),
        traits=target.traits(),
        scenario=scenario.name,
        trials=trials,
        nodes=request.nodes,
        clients=clients,
        rate_per_s=rate_per_s,
        seed=request.seed,
        thresholds={**scenario.thresholds, **own, **changed},
        op_timeout_ms=op_timeout_ms,
        load_s=preset.load_s,
        hold_s=preset.hold_s,
        storm_s=preset.storm_s,
        shortened=preset.shortened,
        options={
            **({} if request.released is None else {"released": str(request.released.absolute())}),
            **({UNCUT: problem} if scenario.cuts and (problem := target.uncuttable()) else {}),
            **({NETWORK: request.network} if scenario.cuts and request.network and target.behind_proxies else {}),
        },
    )
    return target.adjusted(plan)


def _clients(wished: int | None, rate_per_s: int, op_timeout_ms: int) -> int:
    """Return the number of clients, which must be enough to sustain the rate when every write times out.

    Raises `ConfigError` if ``wished`` is too low.
    """
    needed = max(1, -(-op_timeout_ms * rate_per_s // 1000))
    if wished is not None and wished < needed:
        raise ConfigError(
            f"{wished} clients cannot sustain {rate_per_s} writes/s during an outage when each waits up to "
            f"{op_timeout_ms} ms",
            hint=f"use --clients {needed} or more, a lower --rate, or a shorter --op-timeout",
        )
    return wished or needed


def _check_thresholds(thresholds: Mapping[str, float]) -> None:
    every: tuple[Scenario | Suite, ...] = (*SCENARIOS.values(), *SUITES.values())
    known = [f"{each.name}.{name}" for each in every for name in each.thresholds]
    for name in thresholds:
        if name not in known:
            raise ConfigError(f"unknown threshold {name!r}", hint=f"thresholds are {', '.join(known)}")

"""The page of all lab targets and scenarios, from the lab's registries."""

from collections.abc import Iterable

from plasmacloud.lab.engine.suite import Suite
from plasmacloud.lab.registry.scenarios import SCENARIOS
from plasmacloud.lab.registry.suites import SUITES
from plasmacloud.lab.registry.targets import TARGET_NAMES, find_target
from plasmacloud.lab.scenarios.base import Scenario
from plasmacloud.lab.targets.cluster.partial_failures.cases import CASES
from plasmacloud.lab.targets.cluster.storm.faults import FAULTS
from plasmacloud.lab.targets.cluster.storm.operations import OPERATIONS

from .tables import prose, table

_INTRODUCTION = """\
# Lab scenarios

[The lab](../standalone/lab.md) runs any of these scenarios with `plasma lab run NAME`.
`plasma lab list` also shows which targets this machine can run.
"""


def page() -> str:
    targets = ((f"`{name}`", prose(find_target(name).describe)) for name in TARGET_NAMES)
    sections = {
        "Stores and services": f"{table(('`--target`', 'description'), targets)}\n{_scenarios(SCENARIOS.values())}"
    }
    for target in dict.fromkeys(suite.target for suite in SUITES.values()):
        suites = [suite for suite in SUITES.values() if suite.target == target]
        sections[f"Target `{target}`"] = f"Under test: {prose(suites[0].target_is)}.\n\n{_scenarios(suites)}"
    sections["Cases of `partial-failures`"] = table(
        ("case", "the sick machine's guests may restart once", "a disk may be copied in full"),
        ((f"`{name}`", _yes_or_no(case.may_restart), _yes_or_no(case.may_copy)) for name, case in CASES.items()),
    )
    sections["Steps of `cluster-storm`"] = f"Operations: {_names(OPERATIONS)}.\n\nFaults: {_names(FAULTS)}.\n"
    return _INTRODUCTION + "".join(f"\n## {title}\n\n{text}" for title, text in sections.items())


def _scenarios(scenarios: Iterable[Scenario | Suite]) -> str:
    return table(("scenario", "trials", "what must hold", "thresholds"), map(_row, scenarios))


def _row(scenario: Scenario | Suite) -> tuple[str, ...]:
    requirement = prose(scenario.must_hold)
    if isinstance(scenario, Scenario) and scenario.only_on:
        requirement += f" (only on `{scenario.only_on}`)"
    if scenario.when_asked:
        requirement += " (runs only when named)"
    thresholds = _names(f"{name}={value:g}" for name, value in scenario.thresholds.items())
    return f"`{scenario.name}`", str(scenario.default_trials), requirement, thresholds


def _names(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _yes_or_no(value: object) -> str:
    return "yes" if value else "no"

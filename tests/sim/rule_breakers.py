"""Helpers that build mutant members and search for a seed that detects them."""

from typing import Any, NamedTuple

import msgspec
from noted_seeds import find_with_seeds

from plasmacloud.chainfire.running_member import RunningMember
from plasmacloud.sim.options import FaultKind, Options, draw_options
from plasmacloud.sim.simulation import Simulation


class RuleBreaker(NamedTuple):
    """Found by one of the ``rules``. ``kinds``: the faults that it takes; with none, those that are drawn."""

    member_class: type[RunningMember]
    rules: frozenset[str]
    kinds: tuple[FaultKind, ...]


def breaks(*what: str | FaultKind, **parts: Any) -> RuleBreaker:
    """A member with other ``parts``, by rules and kinds of faults."""
    rules = frozenset(name for name in what if isinstance(name, str))
    kinds = tuple(kind for kind in what if isinstance(kind, FaultKind))
    return RuleBreaker(type("MutantMember", (RunningMember,), parts), rules, kinds)


def drawn_without_upgrades(seed: int) -> Options:
    """What is drawn for the seed, with members that all run today's program from the beginning."""
    options = draw_options(seed)
    gaps = {kind: gap_s for kind, gap_s in options.mean_gap_s.items() if kind is not FaultKind.UPGRADE}
    return msgspec.structs.replace(options, mean_gap_s=gaps)


def is_found(breaker: RuleBreaker, max_seeds: int) -> bool:
    """Whether one of the first seeds finds it."""
    return find_with_seeds(lambda seed: _finds(breaker, seed), range(1, 1 + max_seeds))


def _finds(breaker: RuleBreaker, seed: int) -> bool:
    options = drawn_without_upgrades(seed)
    if breaker.kinds:
        options = Options(seed=seed, mean_gap_s=dict.fromkeys(breaker.kinds, 5.0))
    outcome = Simulation(options, member_class=breaker.member_class).run()
    if outcome.rule == "no defect":
        mistakes = [name for name in ("AttributeError", "NameError", "TypeError") if name in outcome.text]
        assert not mistakes, f"seed {seed}: the mutant is none any more, it only stumbles: {outcome.text}"
    return outcome.rule in breaker.rules

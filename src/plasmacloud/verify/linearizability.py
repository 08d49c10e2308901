"""The linearizability checker: it searches for one order of all operations that fits every response and real time.

    result = check(history, Register())
    result.answer                # OK, VIOLATION, or UNKNOWN if the budget ran out
    result.violations()          # render with `plasmacloud.verify.counterexample` or `linearizability_html`

The model partitions the history (by key), and each part is searched separately (`plasmacloud.verify.search`). An
exhausted budget gives UNKNOWN, never OK. A violation comes with a readable counterexample: the smallest prefix of the
history that is not linearizable, a valid order of everything before its last return, and the operations that fit in no
such order.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence

import msgspec

from plasmacloud.verify.model import Model, clip
from plasmacloud.verify.operations import Operation, prefix_until
from plasmacloud.verify.search import Answer, Budget, Finding, search

MAX_STEPS = 5_000_000
"""The default step budget, about a minute of pure Python. A history that needs more should use more keys."""


MAX_STATES = 40
"""The maximum number of states that a counterexample describes."""


class Counterexample(msgspec.Struct, frozen=True):
    """The evidence that a part of a history is not linearizable.

    ``prefix`` holds the operations seen by ``until_ns``, with those still in progress left open. One return earlier,
    the history was still linearizable, and ``order`` is a linearization of it. ``stuck`` holds the operations that
    returned at ``until_ns`` (usually one), which fit in no order. ``states`` describes the state after each of the last
    operations in ``order``. ``minimal`` is False if the budget ran out during the search for a smaller prefix.
    """

    key: str
    until_ns: int
    prefix: tuple[Operation, ...]
    order: tuple[Operation, ...]
    stuck: tuple[Operation, ...]
    states: tuple[str, ...] = ()
    minimal: bool = True


class PartResult(msgspec.Struct, frozen=True):
    """The result for one key. ``order`` is a linearization if it is OK; ``reason`` explains an unknown result."""

    key: str
    answer: Answer
    operations: int
    order: tuple[Operation, ...] = ()
    reason: str = ""
    counterexample: Counterexample | None = None


class Result(msgspec.Struct, frozen=True):
    """The result for a whole history. It is a violation if any part is one, and OK only if every part is OK."""

    model: str
    parts: tuple[PartResult, ...]
    steps: int

    @property
    def answer(self) -> Answer:
        answers = {part.answer for part in self.parts}
        return next((each for each in (Answer.VIOLATION, Answer.UNKNOWN) if each in answers), Answer.OK)

    @property
    def operations(self) -> int:
        return sum(part.operations for part in self.parts)

    def violations(self) -> list[Counterexample]:
        """Return one counterexample for each part that is not linearizable."""
        return [part.counterexample for part in self.parts if part.counterexample is not None]


def check(
    history: Iterable[Operation],
    model: Model,
    *,
    max_steps: int = MAX_STEPS,
    time_limit: float | None = None,
    clock: Callable[[], float] | None = None,
) -> Result:
    """Check whether a history is linearizable under a model. Without a time limit, the result is deterministic.

    ``max_steps`` limits the search of each part and, separately, the search for its smallest counterexample.
    ``time_limit`` limits the whole check; it requires ``clock`` and uses its unit (seconds for `time.monotonic`). Each
    part gets an equal share of the remaining time, so that a hard key cannot hide an easy violation. Parts that run out
    of time are searched again with the time that the others left unused.
    """
    if time_limit is not None and clock is None:
        raise ValueError("a time limit needs a clock")
    deadline = None if time_limit is None or clock is None else clock() + time_limit
    split = model.partition(history)
    parts: dict[str, PartResult] = {}
    steps = 0
    waiting = list(split)
    while waiting:
        late = []
        for at, key in enumerate(waiting):
            left = None if deadline is None or clock is None else max(0.0, deadline - clock()) / (len(waiting) - at)
            parts[key], spent = _check_part(key, model, split[key], Budget(max_steps, clock, left), clock, left)
            steps += spent.steps
            if parts[key].answer is Answer.UNKNOWN and spent.steps <= max_steps:
                late.append(key)
        if len(late) == len(waiting):
            break  # no part left any time unused
        waiting = late
    return Result(model.name, tuple(parts[key] for key in split), steps)


def _check_part(
    key: str,
    model: Model,
    operations: Sequence[Operation],
    budget: Budget,
    clock: Callable[[], float] | None,
    time_limit: float | None,
) -> tuple[PartResult, Budget]:
    found = search(model, operations, budget)
    if found.answer is Answer.OK:
        return PartResult(key, Answer.OK, len(operations), order=found.order), budget
    if found.answer is Answer.UNKNOWN:
        return PartResult(key, Answer.UNKNOWN, len(operations), reason=budget.exhausted), budget
    example = smallest_counterexample(key, model, operations, found, Budget(budget.max_steps, clock, time_limit))
    return PartResult(key, Answer.VIOLATION, len(operations), counterexample=example), budget


def smallest_counterexample(
    key: str, model: Model, operations: Sequence[Operation], whole: Finding, budget: Budget
) -> Counterexample:
    """Find the smallest prefix that is not linearizable, given the failed search of the ``whole`` part.

    Every prefix of a linearizable history is linearizable, so the return times can be searched like a sorted list. The
    search of the whole part has already explained everything before ``whole.blocked_ns``, and may have named a suspect.
    """
    assert whole.answer is Answer.VIOLATION
    returns = sorted({op.return_ns for op in operations if op.return_ns is not None})
    low, high = bisect_left(returns, whole.blocked_ns), len(returns) - 1  # the answer is at an index in [low, high]
    guesses = [low]
    if whole.suspect_ns is not None:
        suspect = bisect_left(returns, whole.suspect_ns)
        guesses = [suspect - 1, suspect]
    explained: tuple[int, Finding] = (-1, Finding(Answer.OK, ()))
    minimal, stride = True, 1
    while low < high:
        # Try the guesses first, then an exponential search, then bisection.
        guess = guesses.pop() if guesses else min(low + stride, (low + high) // 2)
        stride *= 2
        at = min(max(low, guess), high - 1)
        found = search(model, prefix_until(operations, returns[at]), budget)
        if found.answer is Answer.VIOLATION:
            high = at
        elif found.answer is Answer.OK:
            low, explained = at + 1, (at, found)
        else:
            minimal = False
            break
    if minimal and explained[0] != high - 1 and high:
        explained = (high - 1, search(model, prefix_until(operations, returns[high - 1]), budget))
        minimal = explained[1].answer is Answer.OK
    until_ns, order = returns[high], explained[1].order
    prefix = sorted(prefix_until(operations, until_ns), key=lambda op: (op.invoke_ns, op.client))
    before = returns[explained[0]] if explained[0] >= 0 else -1
    stuck = tuple(op for op in prefix if op.return_ns is not None and op.return_ns > before)
    return Counterexample(key, until_ns, tuple(prefix), order, stuck, _last_states(model, order), minimal)


def _last_states(model: Model, order: Sequence[Operation]) -> tuple[str, ...]:
    state = model.init()
    described = []
    for number, op in enumerate(order):
        state = model.step(state, op.input, op.output)
        if number >= len(order) - MAX_STATES:
            described.append(clip(model.describe_state(state)))
    return tuple(described)

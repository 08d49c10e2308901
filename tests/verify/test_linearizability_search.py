"""The search against a checker that tries everything, and on histories as long as they get."""

import random
import tracemalloc
from collections.abc import Hashable

import msgspec
import pytest
import verify_objects as objects
from hypothesis import given, settings
from hypothesis import strategies as st

from plasmacloud.verify.linearizability import check
from plasmacloud.verify.models import (
    ILLEGAL,
    Add,
    Append,
    AppendList,
    Cas,
    Counter,
    Delete,
    Found,
    GrowSet,
    Insert,
    Model,
    Read,
    Register,
    Text,
    VersionedRegister,
    Write,
    WriteAt,
)
from plasmacloud.verify.operations import Operation, prefix_until
from plasmacloud.verify.search import Answer

small = st.integers(0, 2)
revisions = st.integers(1, 4)
seen = st.none() | st.tuples(small, revisions)
refused = st.just(False) | st.builds(Found, seen)

CALLS: dict[type[Model], st.SearchStrategy[tuple[Hashable, Hashable]]] = {
    Register: st.one_of(
        st.tuples(st.just(Read()), st.none() | small),
        st.tuples(st.builds(Write, small), st.none()),
        st.tuples(st.builds(Cas, small, small), st.booleans() | st.builds(Found, small)),
        st.tuples(st.just(Delete()), st.none()),
    ),
    VersionedRegister: st.one_of(
        st.tuples(st.just(Read()), seen),
        st.tuples(st.builds(Write, small), st.none() | revisions),
        st.tuples(st.builds(Cas, st.none() | small, small), st.just(True) | revisions | refused),
        st.tuples(st.builds(WriteAt, st.integers(0, 4), small), st.just(True) | revisions | refused),
    ),
    Counter: st.one_of(
        st.tuples(st.just(Read()), st.integers(-1, 4)),
        st.tuples(st.builds(Add, st.integers(-1, 2)), st.none() | st.integers(0, 4)),
    ),
    AppendList: st.one_of(
        st.tuples(st.just(Read()), st.lists(small, max_size=3).map(tuple)),
        st.tuples(st.builds(Append, small), st.none()),
    ),
    GrowSet: st.one_of(
        st.tuples(st.just(Read()), st.frozensets(small)), st.tuples(st.builds(Insert, small), st.none())
    ),
    Text: st.one_of(
        st.tuples(st.just(Read()), st.text("ab", max_size=3)),
        st.tuples(st.builds(Append, st.sampled_from("ab")), st.none()),
        st.tuples(st.builds(Write, st.sampled_from("ab")), st.none()),
    ),
}


@st.composite
def histories(draw: st.DrawFn, kind: type[Model]) -> list[Operation]:
    """Up to seven operations; most answers are those of a correct object, so that good histories are not rare."""
    model = kind()
    state = model.init()
    history = []
    for client in range(draw(st.integers(1, 7))):
        call, output = draw(CALLS[kind])
        after = model.step(state, call, output)
        if after is ILLEGAL and draw(st.integers(0, 4)):
            continue
        state = state if after is ILLEGAL else after
        invoked = 2 * client + draw(st.integers(0, 6))
        unknown = not draw(st.integers(0, 4))
        history.append(
            objects.op(client, invoked, None if unknown else invoked + draw(st.integers(0, 9)), call, output)
        )
    return history


@pytest.mark.parametrize("kind", CALLS)
@settings(max_examples=150, deadline=None)
@given(data=st.data())
def test_the_search_agrees_with_trying_everything(kind: type[Model], data: st.DataObject) -> None:
    history, model = data.draw(histories(kind)), kind()
    result = check(history, model)
    assert (result.answer is Answer.OK) == objects.try_everything(history, model)
    assert result.answer is not Answer.UNKNOWN
    for part in result.parts:
        if part.answer is Answer.OK:
            assert_is_a_linearization(part.order, history, model)
    for example in result.violations():
        returns = sorted({each.return_ns for each in history if each.return_ns is not None})
        bad = [time for time in returns if not objects.try_everything(prefix_until(history, time), model)]
        assert example.minimal
        assert example.until_ns == bad[0]
        assert {each.return_ns for each in example.stuck} == {bad[0]}


@settings(max_examples=300, deadline=None)
@given(seed=st.integers(0, 2**32), lie=st.booleans())
def test_text_histories_agree_with_the_exhaustive_checker(seed: int, lie: bool) -> None:
    history = objects.simulate(Text(), objects.draw_text, seed, operations=9, clients=3, unknown_share=0.2)
    reads = [at for at, each in enumerate(history) if isinstance(each.input, Read) and each.known]
    if lie and len(reads) > 1:
        history[reads[-1]] = msgspec.structs.replace(history[reads[-1]], output=history[reads[0]].output)
    assert (check(history, Text()).answer is Answer.OK) == objects.try_everything(history, Text())


def assert_is_a_linearization(order: tuple[Operation, ...], history: list[Operation], model: Model) -> None:
    state = model.init()
    newest = -1
    for each in order:
        state = model.step(state, each.input, each.output)
        assert state is not ILLEGAL
        assert each.return_ns is None or each.return_ns >= newest
        newest = max(newest, each.invoke_ns)
    assert len({id(each) for each in order}) == len(order)
    assert {id(each) for each in order} >= {id(each) for each in history if each.known}


LONG = {
    "register": (Register, objects.draw_register),
    "few values": (Register, objects.draw_few_values),
    "compare-and-set": (Register, objects.draw_cas),
    "versioned": (VersionedRegister, objects.draw_versioned),
    "counter": (Counter, objects.draw_counter),
    "list": (AppendList, objects.draw_list),
    "set": (GrowSet, objects.draw_set),
    "text": (Text, objects.draw_text),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", LONG)
def test_ten_thousand_operations_on_one_key_are_checked_within_the_budget(name: str) -> None:
    kind, draw = LONG[name]
    history = objects.simulate(kind(), draw, 1, operations=10_000, clients=16)
    result = check(history, kind(), max_steps=500_000)
    assert (result.answer, result.operations) == (Answer.OK, 10_000)
    assert_is_a_linearization(result.parts[0].order, history, kind())


def test_memory_grows_linearly_even_with_repeated_values() -> None:
    """Every value stays relevant to some operation, so the search cannot discard any."""

    def peak_bytes(operations: int) -> int:
        history = objects.simulate(Register(), objects.draw_few_values, 1, operations=operations, clients=4)
        tracemalloc.start()
        try:
            assert check(history, Register()).answer is Answer.OK
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak_bytes(6_000) < 6 * peak_bytes(1_500)


@pytest.mark.parametrize("name", ["register", "compare-and-set", "versioned", "list", "set", "text"])
@pytest.mark.parametrize("seed", range(2))
def test_long_histories_with_unknown_outcomes_are_accepted(name: str, seed: int) -> None:
    kind, draw = LONG[name]
    history = objects.simulate(kind(), draw, seed, operations=1_600, clients=16, unknown_share=0.03)
    assert sum(not each.known for each in history) > 20
    assert check(history, kind(), max_steps=500_000).answer is Answer.OK


@pytest.mark.parametrize("name", ["register", "compare-and-set", "versioned", "counter", "list", "set", "text"])
def test_one_stale_read_among_thousands_is_found_and_named(name: str) -> None:
    kind, draw = LONG[name]
    history = objects.simulate(kind(), draw, 0, operations=3_200, clients=16)
    reads = [at for at, each in enumerate(history) if isinstance(each.input, Read) and each.output]
    at = random.Random(0).choice(reads[len(reads) // 2 :])
    old = next(history[i].output for i in reads[reads.index(at) - 200 :] if history[i].output != history[at].output)
    history[at] = msgspec.structs.replace(history[at], output=old)
    result = check(history, kind(), max_steps=2_000_000)
    assert result.answer is Answer.VIOLATION
    (example,) = result.violations()
    assert example.minimal
    if name != "compare-and-set":  # where a chain of comparisons may break before the read returns
        assert example.stuck == (history[at],)
        assert example.until_ns == history[at].return_ns


def test_the_same_history_gives_the_same_answer_in_any_order_of_recording() -> None:
    history = objects.simulate(Register(), objects.draw_cas, 5, operations=320, clients=8, unknown_share=0.05)
    shuffled = random.Random(1).sample(history, len(history))
    one, two = check(history, Register()), check(shuffled, Register())
    assert one.parts[0].order == two.parts[0].order
    assert one.steps == two.steps

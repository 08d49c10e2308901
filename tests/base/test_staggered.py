"""Staggered attempts return the first success, and a hanging attempt does not block the others."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from plasmacloud.base.staggered_race import AllFailed, first_of
from support.wait import DEADLINE_S

Attempt = Callable[[], Awaitable[str]]


def race_attempts(*attempts: Attempt) -> tuple[str, list[str]]:
    """Return the result and the list of discarded results."""
    discarded: list[str] = []

    async def main() -> str:
        async with asyncio.timeout(DEADLINE_S):
            return await first_of(attempts, discarded.append, stagger_s=0.01)

    return asyncio.run(main()), discarded


async def answers() -> str:
    return "an answer"


async def refuses() -> str:
    raise ConnectionRefusedError("refused")


async def says_nothing() -> str:
    await asyncio.Event().wait()
    raise AssertionError


async def answers_when_given_up() -> str:
    try:
        return await says_nothing()
    except asyncio.CancelledError:
        return "too late"


@pytest.mark.parametrize(
    "attempts",
    [(answers,), (says_nothing, answers), (refuses, refuses, answers), (says_nothing, refuses, says_nothing, answers)],
)
def test_the_attempt_that_succeeds_is_returned(attempts: tuple[Attempt, ...]) -> None:
    assert race_attempts(*attempts) == ("an answer", [])


def test_a_late_result_is_discarded() -> None:
    assert race_attempts(answers_when_given_up, answers) == ("an answer", ["too late"])


def test_the_next_attempt_waits_for_its_delay() -> None:
    def never() -> Awaitable[str]:
        raise AssertionError

    assert race_attempts(answers, never) == ("an answer", [])


def test_when_all_fail_every_reason_is_known() -> None:
    async def breaks() -> str:
        raise ValueError("broken")

    with pytest.raises(AllFailed, match="refused; broken") as failure:
        race_attempts(refuses, breaks)
    assert [type(error) for error in failure.value.errors] == [ConnectionRefusedError, ValueError]


def test_the_winner_is_discarded_if_the_caller_is_cancelled_while_the_losers_end() -> None:
    discarded: list[str] = []

    async def main() -> None:
        async def cancels_the_caller() -> str:
            try:
                await asyncio.sleep(DEADLINE_S)
            except asyncio.CancelledError:
                asyncio.get_running_loop().call_soon(race.cancel)
            return "late"

        race = asyncio.create_task(first_of([cancels_the_caller, answers], discarded.append, stagger_s=0.01))
        with pytest.raises(asyncio.CancelledError):
            await race

    asyncio.run(main())
    assert discarded == ["late", "an answer"]

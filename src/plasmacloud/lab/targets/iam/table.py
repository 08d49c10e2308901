"""The states of a report as a table, for people."""

from collections.abc import Sequence
from typing import Final

from plasmacloud.lab.engine.result import DegradedState

_HEAD: Final = (
    "| away | callers with a good token | log-ins and changes | who is disabled is out | all works again |\n"
    "|---|---|---|---|---|\n"
)


def render_states(states: Sequence[DegradedState]) -> str:
    """In Markdown; times are the longest that were measured."""
    return _HEAD + "".join(f"| {' | '.join(_cells(state))} |\n" for state in states)


def _cells(state: DegradedState) -> list[str]:
    orders, done = state.logins + state.changes, state.logged_in + state.changed
    revoked = "has to wait" if state.revoked_ms is None else f"after {_seconds(state.revoked_ms)}"
    if done == orders and state.answered == state.requests:
        back = "never stopped"
    else:
        back = "-" if state.back_ms is None else f"after {_seconds(state.back_ms)}"
    return [state.away, f"{_share(state.let_in, state.requests)} let in", _share(done, orders), revoked, back]


def _share(part: int, whole: int) -> str:
    return f"all {whole}" if part == whole else f"{part or 'none'} of {whole}"


def _seconds(value_ms: float) -> str:
    return f"{value_ms / 1000:.1f} s"

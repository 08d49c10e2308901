"""Renders what worked during each IAM fault as a Markdown table."""

from collections.abc import Sequence
from typing import Final

from plasmacloud.lab.engine.result import DegradedState

_HEAD: Final = (
    "| unavailable | requests with a valid token | logins and changes | disabled user rejected | full recovery |\n"
    "|---|---|---|---|---|\n"
)


def render_states(states: Sequence[DegradedState]) -> str:
    """Return the table. Each time is the longest that was measured."""
    return _HEAD + "".join(f"| {' | '.join(_cells(state))} |\n" for state in states)


def _cells(state: DegradedState) -> list[str]:
    attempts, done = state.logins + state.changes, state.logged_in + state.changed
    revoked = "cannot be disabled" if state.revoked_ms is None else f"after {_seconds(state.revoked_ms)}"
    if done == attempts and state.answered == state.requests:
        back = "never stopped"
    else:
        back = "-" if state.back_ms is None else f"after {_seconds(state.back_ms)}"
    return [state.away, f"{_share(state.let_in, state.requests)} accepted", _share(done, attempts), revoked, back]


def _share(part: int, whole: int) -> str:
    return f"all {whole}" if part == whole else f"{part or 'none'} of {whole}"


def _seconds(value_ms: float) -> str:
    return f"{value_ms / 1000:.1f} s"

"""The table of phases is complete, refuses what cannot happen, and is what the manual shows."""

from pathlib import Path

import pytest

from plasmacloud.vmc.model.lifecycle import TABLE, Event, IllegalEvent, after
from plasmacloud.vmc.model.records import Phase

MANUAL = Path(__file__).parents[3] / "docs" / "reference" / "vms.md"


def test_the_events_of_a_failover_lead_back_to_running() -> None:
    phase = Phase.RUNNING
    for event in (Event.PLACED, Event.FENCED, Event.RUNS):
        phase = after(phase, event)
    assert phase is Phase.RUNNING


def test_only_a_fence_proof_leads_to_starting() -> None:
    assert {pair for pair, phase in TABLE.items() if phase is Phase.STARTING} == {(Phase.FENCING, Event.FENCED)}


def test_an_illegal_event_raises() -> None:
    with pytest.raises(
        IllegalEvent, match="event 'older generations are fenced' is not allowed for a VM that is stopped"
    ):
        after(Phase.STOPPED, Event.FENCED)


def test_every_phase_can_be_reached_and_left() -> None:
    assert {phase for phase, _ in TABLE} == set(Phase) == set(TABLE.values())


def markdown_table() -> str:
    """Render the transitions for the manual, with one row per event and resulting phase."""
    rows: dict[tuple[Event, Phase], list[str]] = {}
    for (phase, event), following in TABLE.items():
        rows.setdefault((event, following), []).append(f"`{phase.value}`")
    lines = ["| Event | From | To |", "|---|---|---|"]
    lines += [f"| {event.value} | {', '.join(phases)} | `{to.value}` |" for (event, to), phases in rows.items()]
    return "\n".join(lines) + "\n"


def test_the_manual_shows_the_table() -> None:
    assert markdown_table() in MANUAL.read_text(), f"replace the table by:\n{markdown_table()}"


def test_the_manual_explains_every_phase() -> None:
    assert {phase for phase in Phase if f"\n| `{phase.value}` |" in MANUAL.read_text()} == set(Phase)

"""The audit hash chain verifies when it is intact, and locates any modification."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plasmacloud.common.audit.chain import Broken, Verification, link
from plasmacloud.common.audit.entries import BEGINNING, AuditOutcome, Event, Link


def event(what: str, at_s: float = 0.0) -> Event:
    return Event(at_s=at_s, service="vm", who="ann", what=what, outcome=AuditOutcome.DONE)


LINES, HEAD = link([event("a"), event("b"), event("c\n\x1b[31m"), event("d")], BEGINNING)


def verified(lines: list[bytes], *known: Link, start: Link = BEGINNING) -> Link:
    verification = Verification(start, *known)
    verification.verify(lines)
    return verification.at


def test_appended_entries_continue_the_chain() -> None:
    more, last = link([event("e")], HEAD)
    assert verified([*LINES, *more]) == last == Link(5, last.digest)
    assert verified(more, start=HEAD) == last, "verification must work after older entries are pruned"
    assert not any(b"\n" in line for line in LINES), "user input must not add line breaks"


@given(st.integers(0, 3), st.integers(min_value=0), st.integers(1, 255))
def test_a_changed_byte_is_detected_at_its_entry(number: int, at: int, change: int) -> None:
    line = bytearray(LINES[number])
    line[at % len(line)] ^= change
    changed = [*LINES[:number], bytes(line), *LINES[number + 1 :]]
    found = HEAD.number
    if changed[-1] == LINES[-1]:  # A change to the last line is detected through the head.
        with pytest.raises(Broken) as broken:
            verified(changed)
        found = broken.value.number
    assert found in (number, number + 1), "the change may have hit the digest of the previous entry"


def test_missing_and_substituted_entries_are_detected() -> None:
    with pytest.raises(Broken, match="entry 2 is missing"):
        verified([LINES[0], *LINES[2:]])
    others, _ = link([event("x"), event("b")], BEGINNING)
    with pytest.raises(Broken, match="entry 1 does not match the digest recorded in entry 2"):
        verified([others[0], *LINES[1:]])


def test_a_rewritten_log_fails_verification_against_a_known_head() -> None:
    assert verified(LINES, HEAD) == HEAD
    anew, _ = link([event("a"), event("b"), event("c"), event("d")], BEGINNING)
    assert verified(anew)
    with pytest.raises(Broken, match="entry 4 does not match"):
        verified(anew, HEAD)


def test_unknown_fields_do_not_break_verification() -> None:
    later = json.dumps(json.loads(LINES[3]) | {"new": 1}).encode()
    assert verified([*LINES[:3], later]).number == 4

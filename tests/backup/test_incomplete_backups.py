"""A backup that lacks SSE-C objects says so in its state."""

import pytest

from plasmacloud.backup.records import Defects
from plasmacloud.operations.api.backup_coverage_routes import _state_with


@pytest.mark.parametrize(
    ("defects", "state", "shown"),
    [
        (Defects(), "ok", "ok"),
        (Defects(skipped=2), "ok", "incomplete"),
        (Defects(skipped=2), "no recent backup", "no recent backup"),
        (Defects(skipped=2, error="unreachable"), "ok", "failing"),
        (Defects(skipped=2, error="unreachable"), "damaged", "damaged"),
    ],
)
def test_the_worst_state_of_a_source_is_shown(defects, state, shown):
    assert _state_with(defects, state) == shown

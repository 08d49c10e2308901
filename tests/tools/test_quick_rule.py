"""Which test modules are about a change, by the rule of `./dev test --quick`."""

from pathlib import Path, PurePath

import pytest

from runner.quick_tests import is_about

FAULTS = Path("/somewhere/tests/storage/test_wal_faults.py")


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ("src/plasmacloud/storage/wal.py", True),
        ("src/plasmacloud/storage/wal_faults.py", True),
        ("src/plasmacloud/storage/wal_fa.py", False),
        ("src/plasmacloud/raft/wal.py", False),
        ("tests/storage/test_wal_faults.py", True),
        ("tests/storage/test_wal.py", False),
        ("tests/storage/fault_disk.py", False),
    ],
)
def test_a_test_module_is_selected_by_changes_to_the_source_it_is_named_after(changed: str, expected: bool) -> None:
    assert is_about(FAULTS, [PurePath(changed)]) is expected

"""Which test modules are about a change, by the rule of `./dev test --quick`."""

from pathlib import Path, PurePath

import pytest

from runner.quick_tests import is_about

FAULTS = Path("/somewhere/tests/raft_storage/test_wal_faults.py")


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ("src/plasmacloud/raft_storage/wal.py", True),
        ("src/plasmacloud/raft_storage/wal_faults.py", True),
        ("src/plasmacloud/raft_storage/wal_fa.py", False),
        ("src/plasmacloud/raft/wal.py", False),
        ("tests/raft_storage/test_wal_faults.py", True),
        ("tests/raft_storage/test_wal.py", False),
        ("tests/raft_storage/fault_disk.py", False),
    ],
)
def test_a_test_module_is_selected_by_changes_to_the_source_it_is_named_after(changed: str, expected: bool) -> None:
    assert is_about(FAULTS, [PurePath(changed)]) is expected

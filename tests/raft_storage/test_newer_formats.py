"""Data in a newer format is refused as such, and not reported as a disk failure."""

from collections.abc import Callable
from pathlib import Path

import lmdb
import pytest

from plasmacloud.base.errors import PlasmaError
from plasmacloud.raft_storage.install import PENDING_NAME, pending_install
from plasmacloud.raft_storage.snapshot import read_info
from plasmacloud.raft_storage.snapshot_format import BadSnapshotBytes, SnapshotHeader, encode_header
from plasmacloud.raft_storage.state import StateStore


def newer_snapshot(path: Path) -> None:
    header = SnapshotHeader(**dict.fromkeys(SnapshotHeader.__struct_fields__, None))  # type: ignore[arg-type]
    data = bytearray(encode_header(header))
    at = data.index(b"\x01\0\0\0", 8)  # the format
    data[at] = 2
    path.write_bytes(bytes(data) + bytes(65536 - len(data)))
    read_info(path)


def newer_state(path: Path) -> None:
    StateStore.open(path).close()
    env = lmdb.open(str(path), max_dbs=2)
    with env.begin(write=True) as txn:
        meta = env.open_db(b"meta", txn=txn)
        assert txn.get(b"\0format", db=meta).startswith(b"plasmacloud state 1")
    env.close()
    StateStore.open(path).commit((), (), {"\0format": b"plasmacloud state 2"})
    StateStore.open(path)


def newer_install(path: Path) -> None:
    path.mkdir()
    (path / PENDING_NAME).write_text('{"format": 9, "what": "", "parts": []}')
    pending_install(path)


@pytest.mark.parametrize("use", [newer_snapshot, newer_state, newer_install])
def test_a_newer_format_is_refused_with_advice_to_upgrade(tmp_path: Path, use: Callable[[Path], None]) -> None:
    with pytest.raises(PlasmaError) as refused:
        use(tmp_path / "it")
    assert "upgrade" in str(refused.value.hint)
    assert "fail" not in str(refused.value.hint)


def test_garbage_is_not_reported_as_a_newer_format(tmp_path: Path) -> None:
    (tmp_path / "it").write_bytes(b"nothing of ours" * 1000)
    with pytest.raises(PlasmaError) as refused:
        read_info(tmp_path / "it")
    assert "upgrade" not in str(refused.value.hint)
    assert not isinstance(refused.value, BadSnapshotBytes)

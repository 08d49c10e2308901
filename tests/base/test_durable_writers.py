"""Files that a machine needs after a power cut are synced, together with the directory entries that lead to them."""

import os
from pathlib import Path

import pytest

from plasmacloud.base.files.durable_file import durable_file
from plasmacloud.base.pki import init_authority
from plasmacloud.cli.cluster.from_backup import write_files
from plasmacloud.cluster.endpoint_list import write_endpoints
from plasmacloud.cluster.machine_file import write_machine
from plasmacloud.operations.backup.encryption import make_key

WRITERS = {
    "keys": lambda root: init_authority(root / "etc" / "pki"),
    "restored keys": lambda root: write_files(root / "etc" / "server.toml", {"pki/ca.key": b"key"}, authority=True),
    "backup key": lambda root: make_key(root / "backup.key"),
    "configuration": lambda root: write_machine(root / "etc" / "plasma" / "server.toml", 'name = "n1"'),
    "endpoints": lambda root: write_endpoints(root / "endpoints", ["10.0.0.1:2379"]),
}


@pytest.mark.parametrize("writer", WRITERS)
def test_contents_and_names_are_synced(writer, tmp_path, monkeypatch):
    synced = {}

    def contents(path):
        return sorted(os.listdir(path)) if path.is_dir() else path.read_bytes()

    def record(fd):
        synced[os.fstat(fd).st_ino] = contents(Path(f"/proc/self/fd/{fd}"))

    monkeypatch.setattr(os, "fsync", record)
    monkeypatch.setattr(os, "fdatasync", record)
    WRITERS[writer](tmp_path)
    for path in (tmp_path, *tmp_path.rglob("*")):
        assert synced.get(path.stat().st_ino) == contents(path), path


def test_an_interrupted_write_leaves_only_the_old_file(tmp_path):
    file = tmp_path / "key"
    file.write_text("old")
    with pytest.raises(KeyboardInterrupt), durable_file(file):
        raise KeyboardInterrupt
    assert {path: path.read_text() for path in tmp_path.iterdir()} == {file: "old"}

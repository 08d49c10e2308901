"""`plasma backup`: taken, restored for a trial, listed, and a store begun with it; on ChainFire and on etcd."""

import asyncio
import json
from pathlib import Path

import msgspec
import pytest

from plasmacloud.backup import mounts
from plasmacloud.backup.creation import verify_backup
from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.backup.folder import Folder
from plasmacloud.backup.sources import StoreSource
from plasmacloud.base.errors import ExitCode
from support.cli import Cli


def test_a_backup_is_verified_and_restored_into_a_new_store(kv: Cli, tmp_path: Path) -> None:
    folder, key = tmp_path / "backups", str(tmp_path / "key")
    assert kv("kv", "put", "backup/a", "secret of mine").exit_code == 0
    assert kv("backup", "key", key).exit_code == 0
    assert "the store was never backed up" in kv("doctor").stdout

    taken = kv("backup", "run", str(folder), "--key-file", key, "--machine", "n1", "-o", "json")
    assert taken.exit_code == 0, taken.output
    made = json.loads(taken.stdout)
    assert made["proven"]
    assert made["sealed"]
    assert made["keys"] >= 1
    assert all(b"secret of mine" not in file.read_bytes() for file in folder.iterdir())
    reported = json.loads(kv("kv", "get", "/plasmacloud/backup/v1/reports/n1", "--print-value-only").stdout)
    assert reported["proven_ns"] == made["taken_ns"]
    assert made["name"] in kv("backup", "list", str(folder)).stdout
    assert "backed up" not in kv("doctor").stdout

    refused = kv("backup", "restore-store", str(folder), "--name", "r1", "--data-dir", str(tmp_path / "r1"))
    assert refused.exit_code == ExitCode.STORAGE
    assert "encrypted" in refused.stderr
    arguments = ("--name", "r1", "--data-dir", str(tmp_path / "r1"), "--key-file", key, "-o", "json")
    restored = kv("backup", "restore-store", str(folder), *arguments)
    assert restored.exit_code == 0, restored.output
    assert json.loads(restored.stdout)["revision"] == made["revision"] + 1 + 1_000_000_000, "silencing is one write"
    assert (tmp_path / "r1" / "member.json").exists()


def test_an_incomplete_or_altered_backup_is_detected(kv: Cli, tmp_path: Path) -> None:
    assert kv("backup", "run", str(tmp_path), "--no-trial").exit_code == 0
    folder = Folder(tmp_path)
    (backup,) = folder.backups()
    claimed = msgspec.structs.replace(backup, revision=backup.revision + 1)
    proven = asyncio.run(verify_backup(FolderDestination(tmp_path), StoreSource(), claimed, None))
    assert proven.trial is not None
    assert proven.trial.problem == f"restored to revision {backup.revision}, expected {backup.revision + 1}"

    nothing = kv("backup", "restore-store", str(tmp_path), "--name", "r1", "--data-dir", str(tmp_path / "r1"))
    assert nothing.exit_code == ExitCode.CONFIG
    assert "verified by a test restore" in nothing.stderr
    with folder.data(backup).open("r+b") as file:
        file.write(b"?")
    altered = kv(
        "backup", "restore-store", str(tmp_path), backup.name, "--name", "r1", "--data-dir", str(tmp_path / "r1")
    )
    assert altered.exit_code == ExitCode.STORAGE
    assert "checksum mismatch" in altered.stderr


def test_an_unmounted_folder_is_not_recreated_on_the_local_disk(kv: Cli, tmp_path: Path) -> None:
    nas, run = tmp_path / "nas", ("backup", "run", str(tmp_path / "nas" / "plasma"), "--no-trial", "--machine", "n7")
    assert kv(*run).exit_code == 0
    nas.rename(tmp_path / "unmounted")
    nas.mkdir()
    refused = kv(*run)
    assert (refused.exit_code, "not mounted" in refused.stderr, list(nas.iterdir())) == (ExitCode.CONFIG, True, [])
    assert "n7 cannot back up" in kv("doctor").stdout
    assert kv("drive", "replaced", str(nas / "plasma")).exit_code == 0
    assert kv(*run).exit_code == 0


def test_a_new_folder_below_an_unmounted_fstab_entry_is_refused(
    kv: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "fstab").write_text(f"# NAS\nnas:/plasma {tmp_path}/my\\040nas nfs defaults 0 0\n")
    monkeypatch.setattr(mounts, "FSTAB", tmp_path / "fstab")
    assert "is not mounted" in kv("backup", "run", str(tmp_path / "my nas" / "plasma"), "--machine", "n8").stderr
    assert not (tmp_path / "my nas").exists()
    assert kv("kv", "del", "/plasmacloud/backup/v1/reports/n8").exit_code == 0


def test_a_run_without_rules_follows_those_of_the_destination(kv: Cli, tmp_path: Path) -> None:
    for flags in (("--keep", "2"), (), ()):
        assert kv("backup", "run", str(tmp_path), "--no-trial", *flags).exit_code == 0
    assert len(Folder(tmp_path).backups()) == 2
    assert kv("backup", "key", str(tmp_path / "key")).exit_code == 0
    key, name = ("--key-file", str(tmp_path / "key")), Folder(tmp_path).backups()[0].name
    assert "is not encrypted" in kv("backup", "fetch", str(tmp_path), name, "--to", str(tmp_path / "x"), *key).stderr


def test_a_manual_backup_to_the_scheduled_destination_uses_its_key(kv: Cli, tmp_path: Path) -> None:
    config, key = tmp_path / "etc" / "server.toml", tmp_path / "key"
    config.parent.mkdir()
    config.write_text(f'name = "n1"\n[backup]\nto = "{tmp_path}/nas/"\nkey-file = "{key}"\n')
    assert kv("backup", "key", str(key)).exit_code == 0
    for folder, encrypted in (("nas", True), ("elsewhere", False)):
        taken = kv("backup", "run", str(tmp_path / folder), "--no-trial", "--machine-config", str(config), "-o", "json")
        assert taken.exit_code == 0, taken.output
        assert json.loads(taken.stdout)["sealed"] is encrypted

"""A store that was restored from a backup is silent until it is resumed, and the original is not."""

import asyncio
import contextlib
from types import SimpleNamespace

from plasmacloud.backup.folder import Folder
from plasmacloud.client import Client
from plasmacloud.control.silence import is_silent
from support.cli import Cli
from support.store import ChainFire


def test_a_restored_store_leaves_the_backups_alone_until_it_is_resumed(tmp_path):
    async def silent(store):
        async with Client(store.endpoints, timeout=60) as client:
            return await is_silent(client)

    folder = Folder(tmp_path / "nas")
    back_up = ("backup", "run", "--unencrypted", folder.path, "--no-trial")
    with ChainFire(tmp_path) as original:
        Cli("--endpoints", original.address).ok(*back_up)
        assert not asyncio.run(silent(original))
    (first,) = folder.backups()

    (tmp_path / "spare").mkdir()
    spare = ChainFire(tmp_path / "spare", flags=("--cluster-token", "spare"))
    plasma, node = Cli("--endpoints", spare.address), spare.nodes[0]
    member = ("--name", node.name, "--data-dir", node.data_dir, "--listen-peer", node.peer, "--cluster-token", "spare")
    plasma.ok("chainfire", "snapshot", "restore", folder.data(first), *member)
    with spare:
        assert "plasma backup resume" in plasma.fails(*back_up)
        assert "plasma backup resume" in plasma("status").stdout
        plasma.fails("backup", "resume", input="n\n")
        assert "pass --yes" in plasma.fails("backup", "resume", input="")
        assert asyncio.run(silent(spare))
        assert folder.backups() == [first]
        assert "plasma iam review" in plasma.fails("backup", "resume", "--yes")
        assert "--accept" in plasma.fails("iam", "review", exit_code=9)
        plasma.ok("iam", "review", "--accept")
        plasma.ok("backup", "resume", "--yes")
        plasma.ok(*back_up)
    assert [each.cluster for each in folder.backups()] == [first.cluster] * 2


def test_a_backup_of_an_earlier_release_with_authentication_restores_as_a_silent_store(tmp_path, monkeypatch):
    monkeypatch.setattr("plasmacloud.backup.sources.marked_for_backup", lambda _: contextlib.nullcontext(0))
    root = ("--user", "root:secret")
    with ChainFire(tmp_path) as original:
        plasma = Cli("--endpoints", original.address)
        plasma.ok("chainfire", "user", "add", "root", "--new-password-file", "-", input="secret\n")
        plasma.ok("chainfire", "auth", "enable")
        plasma.ok("backup", "run", "--unencrypted", tmp_path / "nas", "--no-trial", *root)
    (backup,) = Folder(tmp_path / "nas").backups()
    assert not backup.restores_silent

    (tmp_path / "spare").mkdir()
    monkeypatch.setattr("plasmacloud.backup.restore.secrets", SimpleNamespace(token_hex=lambda _: "spare"))
    spare = ChainFire(tmp_path / "spare", flags=("--cluster-token", "restored-spare"))
    plasma, node = Cli("--endpoints", spare.address), spare.nodes[0]
    member = ("--name", node.name, "--data-dir", node.data_dir, "--listen-peer", node.peer)
    plasma.ok("backup", "restore-store", tmp_path / "nas", backup.name, *member)
    with spare:
        assert "plasma backup resume" in plasma.fails("backup", "run", "--unencrypted", tmp_path / "nas", *root)

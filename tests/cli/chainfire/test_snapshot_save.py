"""`plasma chainfire snapshot save` from a real etcd; ChainFire's own service is tested with the members."""

import asyncio
import hashlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from plasmacloud.base.errors import ExitCode
from plasmacloud.raft_storage.snapshot import verify, write_snapshot
from plasmacloud.raft_storage.state import StateStore
from plasmacloud.raft_storage.wal_format import LogMark
from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.rpc.server.server import Server
from plasmacloud.rpc.server.service import ServiceTable, StreamCall
from reference_etcd import each_etcdctl
from support.cli import Cli
from support.store import Etcd
from support.wait import DEADLINE_S


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Etcd]:
    with Etcd(tmp_path_factory.mktemp("etcd"), members=1) as store:
        yield store


def test_save_writes_the_whole_file_with_its_hash(plasma: Cli, etcd: Etcd, tmp_path: Path) -> None:
    target = tmp_path / "backup"
    result = plasma(
        "chainfire", "snapshot", "save", str(target), "--endpoints", etcd.endpoints[0], "-o", "json", "--timeout", "20s"
    )
    assert result.exit_code == 0, result.output
    data = target.read_bytes()
    assert json.loads(result.stdout)["size_bytes"] == len(data)
    assert hashlib.sha256(data[:-32]).digest() == data[-32:]
    assert [path.name for path in tmp_path.iterdir()] == ["backup"]


def test_a_backup_is_private_and_replaces_only_regular_files(plasma: Cli, etcd: Etcd, tmp_path: Path) -> None:
    save = ("chainfire", "snapshot", "save", "--endpoints", etcd.endpoints[0], "--timeout", "20s")
    file, link, pipe = tmp_path / "file", tmp_path / "link", tmp_path / "pipe"
    file.write_text("old, and everybody's to read")
    link.symlink_to(file)
    os.mkfifo(pipe)
    assert plasma(*save, str(link)).exit_code == 0
    assert link.is_symlink()
    assert file.stat().st_mode & 0o777 == 0o600
    data = file.read_bytes()
    assert hashlib.sha256(data[:-32]).digest() == data[-32:]
    with ThreadPoolExecutor(1) as reader:
        received = reader.submit(pipe.read_bytes)
        assert plasma(*save, str(pipe)).exit_code == 0
        piped = received.result(timeout=DEADLINE_S)
    # The two snapshots may differ, because etcd commits its bookkeeping in the background.
    assert len(piped) >= len(data)
    assert hashlib.sha256(piped[:-32]).digest() == piped[-32:]
    assert pipe.is_fifo()
    full = plasma(*save, "/dev/full")
    assert (full.exit_code, "No space left" in full.stderr) == (7, True)
    assert Path("/dev/full").is_char_device()
    assert {path.name for path in tmp_path.iterdir()} == {"file", "link", "pipe"}


def test_a_backup_to_standard_output_has_nothing_else_in_it(etcd: Etcd, tmp_path: Path) -> None:
    plasma = [sys.executable, "-m", "plasmacloud", "--endpoints", etcd.endpoints[0], "--timeout", "20s"]
    argv = [*plasma, "chainfire", "snapshot", "save", "/dev/stdout"]
    for output in ("table", "json"):
        result = subprocess.run([*argv, "-o", output], capture_output=True, timeout=DEADLINE_S, check=True)
        assert hashlib.sha256(result.stdout[:-32]).digest() == result.stdout[-32:]
        assert b"verified" in result.stderr


def test_a_failed_save_leaves_the_old_file(plasma: Cli, tmp_path: Path) -> None:
    (tmp_path / "backup").write_text("old")
    result = plasma("chainfire", "snapshot", "save", str(tmp_path / "backup"), "--endpoint", "127.0.0.1:1")
    assert result.exit_code in (ExitCode.UNAVAILABLE, ExitCode.NOT_EXECUTED)
    assert (tmp_path / "backup").read_text() == "old"
    assert [path.name for path in tmp_path.iterdir()] == ["backup"]


@pytest.mark.parametrize("etcdctl", each_etcdctl())
def test_etcdctl_accepts_our_snapshot_as_one_with_a_hash(etcdctl: str, tmp_path: Path) -> None:
    store = StateStore.open(tmp_path / "state")
    store.commit([(b"%06d" % i, bytes(100)) for i in range(5000)], [], {})
    write_snapshot(store, tmp_path / "ours", cluster_id=1, describe=lambda _: LogMark(5, 2, b""))
    store.close()
    data = (tmp_path / "ours").read_bytes()

    async def stream(call: StreamCall) -> None:
        for at in range(0, len(data), 65536):
            piece = data[at : at + 65536]
            message = rpc_pb2.SnapshotResponse(remaining_bytes=len(data) - at - len(piece), blob=piece)
            await call.send(message.SerializeToString())

    async def main() -> tuple[int, bytes]:
        table = ServiceTable()
        table.stream("/etcdserverpb.Maintenance/Snapshot", stream)
        server = Server(table)
        host, port = await server.start("127.0.0.1", 0)
        process = await asyncio.create_subprocess_exec(
            *(str(etcdctl), f"--endpoints={host}:{port}", "snapshot", "save", str(tmp_path / "theirs")),
            env={**os.environ, "ETCDCTL_API": "3"},
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        output, _ = await asyncio.wait_for(process.communicate(), DEADLINE_S)
        await server.close(0.0)
        assert process.returncode is not None
        return process.returncode, output

    code, output = asyncio.run(main())
    assert code == 0, output
    assert (tmp_path / "theirs").read_bytes() == data
    assert verify(tmp_path / "theirs").records == 5000

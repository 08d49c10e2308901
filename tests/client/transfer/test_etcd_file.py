"""etcd database files are read without etcd, and other files are refused with an explanation."""

import random
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from plasmacloud.client import KeyValue, SyncClient, Txn, delete, put
from plasmacloud.client.transfer.etcd_file import EtcdFile, NotEtcd, is_etcd_file
from plasmacloud.raft_storage.bbolt import DamagedBbolt
from reference_etcd import etcd_binary
from support.store import Etcd
from support.wait import DEADLINE_S

Saved = tuple[Path, list[KeyValue], int, set[int]]


@contextmanager
def running_etcd(directory: Path) -> Iterator[SyncClient]:
    """Run etcd and shut it down cleanly, because only then is its database file complete."""
    etcd = Etcd(directory)
    try:
        etcd.start()
        with SyncClient(etcd.endpoints, timeout=DEADLINE_S) as client:
            yield client
    finally:
        if etcd.nodes[0].running:
            etcd.terminate(etcd.nodes[0])


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Saved]:
    """A snapshot, and what etcd said was in it: keys, revision, leases."""
    directory = tmp_path_factory.mktemp("etcd")
    rng = random.Random(1)
    with running_etcd(directory) as client:
        for round_ in range(30):
            names = {rng.randbytes(rng.choice((1, 5, 300))) for _ in range(50)}
            client.txn(Txn().then(*(put(name, rng.randbytes(rng.choice((0, 10, 20_000)))) for name in names)))
            for name in list(names)[:: 1 + round_ % 5]:
                client.delete(name)
        leases = {client.lease_grant(600).id, client.lease_grant(900, 7).id}
        client.put("leased", "1", lease=7)
        client.compact(client.get("leased").header.revision - 3, physical=True)
        client.txn(Txn().then(delete("leased"), put("last", "1")))
        last = client.delete("last").header.revision
        client.put("leased", "2", lease=7)
        client.delete("leased")
        client.put("leased", "3", lease=7)
        file = directory / "snapshot.db"
        with file.open("wb") as output:
            for chunk in client.snapshot(client.endpoints[0]):
                output.write(chunk.blob)
        yield file, list(client.scan()), last + 3, leases


def test_an_etcd_snapshot_yields_its_keys_revision_and_leases(saved: Saved) -> None:
    path, keys, revision, leases = saved
    with EtcdFile(path) as file:
        assert list(file) == keys
        assert len(file) == len(keys) > 500
        assert file.revision == revision
        assert set(file.leases) == leases
        assert file.leases[7] == 900
        assert file.has_hash
        assert not file.has_users
    assert is_etcd_file(path)


def test_the_database_of_a_stopped_member_has_all_of_its_data(tmp_path: Path) -> None:
    with running_etcd(tmp_path) as client:
        client.put("a", "1")
        client.put("a", "2")
    with EtcdFile(tmp_path / "n1/member/snap/db") as file:
        assert [(kv.key, kv.value, kv.version) for kv in file] == [(b"a", b"2", 2)]
        assert not file.has_hash


def test_an_altered_or_shortened_snapshot_is_refused(saved: Saved, tmp_path: Path) -> None:
    whole = saved[0].read_bytes()
    broken = tmp_path / "broken.db"
    for data in (whole[:-10_000], whole[:20_000], whole[:100_000] + bytes([whole[100_000] ^ 1]) + whole[100_001:]):
        broken.write_bytes(data)
        with pytest.raises(DamagedBbolt), EtcdFile(broken):
            pass


@pytest.mark.parametrize("content", [b"", b"x" * 100_000, b"PLASMSNP" + bytes(10_000), bytes(100_000)])
def test_other_files_are_no_database_of_etcd(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "file"
    path.write_bytes(content)
    assert not is_etcd_file(path)
    with pytest.raises(NotEtcd, match="not an etcd database") as refused, EtcdFile(path):
        pass
    assert refused.value.hint
    assert ("ChainFire" in refused.value.hint) == content.startswith(b"PLASM")


@settings(max_examples=40, deadline=None)
@given(st.data())
def test_a_corrupted_file_is_read_or_refused_cleanly(saved: Saved, data: st.DataObject) -> None:
    content = bytearray(saved[0].read_bytes()[:-32])  # without its hash nothing but the structure tells
    for _ in range(data.draw(st.integers(1, 4))):
        page = data.draw(st.integers(0, len(content) // 4096 - 1))
        content[page * 4096 + data.draw(st.integers(0, 200))] = data.draw(st.integers(0, 255))
    path = saved[0].with_name("altered.db")
    path.write_bytes(content)
    try:
        with EtcdFile(path) as file:
            assert len(list(file)) == len(file)
    except (NotEtcd, DamagedBbolt):
        pass


def test_etcdutl_reports_the_same_snapshot_revision(saved: Saved) -> None:
    command = [etcd_binary().with_name("etcdutl"), "snapshot", "status", saved[0], "-w", "fields"]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=DEADLINE_S)
    assert f'"Revision" : {saved[2]}' in done.stdout

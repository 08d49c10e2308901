"""`plasma chainfire import`, as an operator runs it: from a real etcd, and from the file of one."""

import asyncio
import json
import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from plasmacloud.base import pki
from plasmacloud.base.process import launch
from plasmacloud.client import (
    ClientError,
    ClientTls,
    KeyValue,
    LeaseNotFound,
    RetryPolicy,
    SyncClient,
    TlsFiles,
    Txn,
    delete,
    put,
)
from plasmacloud.client.transfer.store_copy import StoreCopy
from reference_etcd import etcd_binary
from support.cli import PLASMA, Cli, invoke, run_process
from support.store import ChainFire, Etcd, Store
from support.wait import DEADLINE_S, wait_until


@pytest.fixture(scope="module")
def stores(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Store, Store]]:
    """An etcd, and a ChainFire cluster."""
    old, new = Etcd(tmp_path_factory.mktemp("etcd")), ChainFire(tmp_path_factory.mktemp("chainfire"))
    try:
        old.start()
        new.start()
        yield old, new
    finally:
        old.stop()
        new.stop()


@pytest.fixture
def etcd(stores: tuple[Store, Store]) -> Iterator[SyncClient]:
    """Yield a client of the emptied etcd."""
    with SyncClient(stores[0].endpoints, timeout=DEADLINE_S) as client:
        clear(client)
        yield client


@pytest.fixture
def chainfire(stores: tuple[Store, Store]) -> Iterator[SyncClient]:
    """Yield a client of the emptied ChainFire cluster."""
    with SyncClient(stores[1].endpoints, timeout=DEADLINE_S) as client:
        clear(client)
        yield client


def clear(client: SyncClient) -> None:
    client.delete("", prefix=True)
    for lease in client.leases():
        with suppress(LeaseNotFound):  # It has just expired.
            client.lease_revoke(lease)


def command(source: str | Path, target: SyncClient, *more: str) -> list[str]:
    return ["chainfire", "import", str(source), "--endpoints", ",".join(target.endpoints), *more]


def run(source: str | Path, target: SyncClient, *more: str, code: int = 0) -> subprocess.CompletedProcess[str]:
    done = run_process(*command(source, target, *more), stdin=subprocess.DEVNULL)
    assert done.returncode == code, done.stdout + done.stderr
    return done


def url(client: SyncClient) -> str:
    return f"http://{client.endpoints[0]}"


def content(client: SyncClient) -> list[tuple[bytes, bytes, int]]:
    return [(kv.key, kv.value, kv.lease) for kv in client.scan()]


def by_creation(client: SyncClient, prefix: str) -> list[KeyValue]:
    return sorted((kv for kv in client.scan(prefix, prefix=True)), key=lambda kv: kv.create_revision)


def save(client: SyncClient, path: Path) -> Path:
    with path.open("wb") as file:
        for chunk in client.snapshot(client.endpoints[0]):
            file.write(chunk.blob)
    return path


def fill(client: SyncClient) -> None:
    """What programs keep there: settings, bytes, locks that others wait for, a few large values."""
    for number in range(0, 1000, 100):
        client.txn(Txn().then(*(put(f"config/{n:04}", bytes([n % 256]) * n) for n in range(number, number + 100))))
    client.put(b"\xff\xfe\x00raw", bytes(range(256)))
    client.put("large", b"x" * 1_400_000)
    client.put("empty", "")
    for name, lease in (("c", 100), ("a", 101), ("b", 102)):
        client.lease_grant(600, lease)
        client.put(f"lock/{name}", name, lease=lease)
    client.put("config/0007", "newer")
    client.delete("config/0008")


@pytest.mark.parametrize("kind", ["running", "saved"])
def test_all_keys_and_leases_are_imported(etcd: SyncClient, chainfire: SyncClient, tmp_path: Path, kind: str) -> None:
    fill(etcd)
    source = url(etcd) if kind == "running" else save(etcd, tmp_path / "backup.db")
    report = json.loads(run(source, chainfire, "-o", "json").stdout)
    assert report["same"]
    assert report["keys"] == 1005
    assert (report["leases"], report["leased_keys"]) == (3, 3)
    assert content(chainfire) == content(etcd)
    locks = by_creation(chainfire, "lock/")
    assert [kv.key for kv in locks] == [b"lock/c", b"lock/a", b"lock/b"], "the lock queue must keep its order"
    assert len({kv.create_revision for kv in locks}) == 3
    assert chainfire.lease_keep_alive(101).ttl_s == 600, "the lease must keep its ID"
    assert "both hold the same" in run(source, chainfire).stdout, "it can be repeated"


def test_a_target_with_other_data_is_refused_without_replace(etcd: SyncClient, chainfire: SyncClient) -> None:
    etcd.put("a", "old")
    etcd.put("b", "1")
    chainfire.put("a", "new")
    chainfire.put("c", "1")
    before = content(chainfire)
    refused = run(url(etcd), chainfire, code=3)
    assert "1 keys that are not in etcd, and 1 with other values" in refused.stderr
    assert "--replace" in refused.stderr
    report = json.loads(run(url(etcd), chainfire, "--dry-run", "-o", "json", code=1).stdout)
    assert (report["missing"], report["changed"], report["extra"]) == (1, 1, 1)
    assert content(chainfire) == before
    run(url(etcd), chainfire, "--replace")
    assert content(chainfire) == content(etcd)
    run(url(etcd), chainfire, "--dry-run")


def test_a_prefix_is_imported_without_its_leased_keys(etcd: SyncClient, chainfire: SyncClient) -> None:
    etcd.lease_grant(600, 200)
    for key in ("a/1", "b/1", "b/2", "c/1"):
        etcd.put(key, key)
    etcd.put("b/leased", "", lease=200)
    chainfire.put("other", "stays")
    process = start_following(etcd, chainfire, "--prefix", "b/", "--skip-leased")
    etcd.put("b/3", "", lease=200)
    etcd.put("b/4", "")
    etcd.put("b/2", "", lease=200)
    time.sleep(1.5)  # leases would have been renewed by now
    _, err = process.communicate("\n", timeout=DEADLINE_S)
    assert process.returncode == 0, err
    assert [key for key, _, _ in content(chainfire)] == [b"b/1", b"b/4", b"other"]
    assert not chainfire.leases()


class Writer(threading.Thread):
    """An application that keeps writing to etcd."""

    def __init__(self, client: SyncClient) -> None:
        super().__init__(daemon=True)
        self.client = client
        self.stopped = threading.Event()

    def run(self) -> None:
        number = 0
        while number < 100_000 and not self.stopped.wait(0.002):
            number += 1
            key = f"work/{number % 50}"
            match number % 5:
                case 0:
                    self.client.delete(key)
                case 1:
                    self.client.txn(Txn().then(put(key, f"{number}"), delete("work/last"), put("work/n", f"{number}")))
                case 2:
                    self.client.put(f"election/{number % 7}", "me", lease=self.client.lease_grant(60).id)
                case 3:
                    self.client.delete(f"election/{(number + 3) % 7}")
                case _:
                    self.client.put(key, b"x" * number)


def start_following(etcd: SyncClient, chainfire: SyncClient, *more: str) -> subprocess.Popen[str]:
    """Start the import with ``--follow``, and wait until it has caught up."""
    process = launch(
        [*PLASMA, *command(url(etcd), chainfire, "--follow", *more)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert process.stderr is not None
    for line in process.stderr:
        if "CUT OVER NOW" in line:
            return process
    raise AssertionError(f"it ended with {process.wait()}")


def test_follow_copies_writes_until_the_cutover(etcd: SyncClient, chainfire: SyncClient) -> None:
    fill(etcd)
    writer = Writer(etcd)
    writer.start()
    process = start_following(etcd, chainfire, "-o", "json")
    revision = chainfire.get("work/n").header.revision
    wait_until(lambda: chainfire.get("work/n").header.revision > revision + 20, "further writes are copied")
    assert process.poll() is None
    writer.stopped.set()
    writer.join()
    out, err = process.communicate("\n", timeout=DEADLINE_S)
    assert process.returncode == 0, err
    assert json.loads(out)["same"]
    assert "start the clients" in err
    assert content(chainfire) == content(etcd)
    order = [kv.key for kv in by_creation(etcd, "election/")]
    assert [kv.key for kv in by_creation(chainfire, "election/")] == order


def test_writes_after_the_cutover_are_detected(
    etcd: SyncClient, chainfire: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    compare = StoreCopy.compare

    async def compare_and_write(copy: StoreCopy, revision: int = 0) -> object:
        comparison = await compare(copy, revision)
        await asyncio.to_thread(etcd.put, "late", "1")
        return comparison

    monkeypatch.setattr(StoreCopy, "compare", compare_and_write)
    result = invoke(*command(url(etcd), chainfire, "--follow"))
    assert result.exit_code == 1, result.output
    assert "its clients are still writing" in result.stderr


def test_follow_keeps_imported_leases_alive(etcd: SyncClient, chainfire: SyncClient) -> None:
    """A short lease that is renewed only in etcd must survive until the cutover."""
    stop = threading.Event()
    etcd.lease_grant(6, 300)
    etcd.put("leader", "me", lease=300)

    def renew() -> None:
        while not stop.wait(0.3):
            etcd.lease_keep_alive(300)

    owner = threading.Thread(target=renew, daemon=True)
    owner.start()
    process = start_following(etcd, chainfire)
    time.sleep(7.0)  # longer than the TTL
    assert chainfire.get("leader").first is not None
    _, err = process.communicate("\n", timeout=DEADLINE_S)
    stop.set()
    owner.join()
    assert process.returncode == 0, err


@pytest.mark.extended
def test_changes_that_etcd_has_compacted_are_still_imported(etcd: SyncClient, chainfire: SyncClient) -> None:
    fill(etcd)
    process = start_following(etcd, chainfire)
    process.send_signal(signal.SIGSTOP)
    for number in range(600):  # more than the buffers between etcd and the command can hold
        etcd.put("busy", bytes(20_000) + b"%d" % number)
    etcd.delete("config/", prefix=True)
    etcd.put("last", "1")
    etcd.compact(etcd.put("last", "2").header.revision, physical=True)
    process.send_signal(signal.SIGCONT)
    _, err = process.communicate("\n", timeout=DEADLINE_S)
    assert process.returncode == 0, err
    assert content(chainfire) == content(etcd)


def test_an_interrupted_import_can_be_repeated(etcd: SyncClient, chainfire: SyncClient) -> None:
    fill(etcd)
    process = start_following(etcd, chainfire)
    process.send_signal(signal.SIGINT)
    process.communicate(timeout=DEADLINE_S)
    assert process.returncode == 130
    run(url(etcd), chainfire)


def test_a_source_that_is_not_etcd_is_refused(chainfire: SyncClient, tmp_path: Path) -> None:
    text = tmp_path / "notes.txt"
    text.write_text("hello\n" * 1000)
    assert "not an etcd database" in run(text, chainfire, code=8).stderr
    assert "snapshot restore" in run(save(chainfire, tmp_path / "own.snapshot"), chainfire, code=8).stderr
    assert "does not exist" in run(tmp_path / "missing", chainfire, code=6).stderr
    assert "same cluster" in run(url(chainfire), chainfire, code=6).stderr
    assert "--follow cannot be used with a file" in run(text, chainfire, "--follow", code=6).stderr


def etcdctl(store: Store, *arguments: str) -> None:
    environment = {**os.environ, "ETCDCTL_API": "3"}
    program = etcd_binary().with_name("etcdctl")
    subprocess.run(
        [program, "--endpoints", store.endpoints[0], *arguments],
        env=environment,
        check=True,
        capture_output=True,
        timeout=DEADLINE_S,
    )


def test_import_works_from_an_etcd_with_auth(tmp_path: Path, chainfire: SyncClient) -> None:
    with Etcd(tmp_path) as old:
        with SyncClient(old.endpoints) as client:
            client.put("secret", "1")
            etcdctl(old, "user", "add", "root:good word")
            etcdctl(old, "user", "grant-role", "root", "root")
            etcdctl(old, "auth", "enable")
            with pytest.raises(ClientError):
                client.get("secret")
        source = f"http://{old.endpoints[0]}"
        run(source, chainfire, code=3)
        run(source, chainfire, "--source-user", "root", "--source-password", "bad", "--insecure", code=3)
        login = "--source-user", "root", "--source-password", "good word"
        assert "anybody can read" in run(source, chainfire, *login, code=6).stderr
        assert chainfire.get("secret").first is None
        run(source, chainfire, *login, "--follow", "--insecure")
        assert chainfire.get("secret").first is not None


def test_import_works_from_an_etcd_with_tls(tmp_path: Path, chainfire: SyncClient) -> None:
    directory = tmp_path / "pki"
    pki.init_authority(directory)
    pki.issue(directory, "etcd", ["127.0.0.1"])
    pki.issue(directory, "operator", client_only=True)
    files = TlsFiles.of(directory, "operator")
    old = Etcd(tmp_path)
    (node,) = old.nodes
    source = f"https://{node.client}"
    node.flags += [f"--listen-client-urls={source}", f"--advertise-client-urls={source}"]
    node.flags += [f"--cert-file={directory}/etcd.crt", f"--key-file={directory}/etcd.key", "--client-cert-auth"]
    node.flags += [f"--trusted-ca-file={directory}/ca.crt"]
    old.launch(node)
    try:
        with SyncClient(
            source, timeout=DEADLINE_S, tls=ClientTls(files), retry=RetryPolicy(unreachable_rounds=0)
        ) as client:
            client.put("a", "1")
        assert "certificate" in run(source, chainfire, code=5).stderr
        flags = [
            f"--source-cacert={files.authority}",
            f"--source-cert={files.certificate}",
            f"--source-key={files.key}",
        ]
        assert "anybody can read" in run(source, chainfire, *flags, code=6).stderr
        pki.issue(directory, "n1", ["127.0.0.1"])
        (tmp_path / "new").mkdir()
        closed = ChainFire(tmp_path / "new", flags=["--tls", str(directory), "--client-auth"], tls=ClientTls(files))
        with closed, SyncClient(closed.endpoints, timeout=DEADLINE_S, tls=ClientTls(files)) as new:
            run(source, new, *flags, *(flag.replace("source-", "") for flag in flags), "--follow")
            assert new.get("a").first is not None
    finally:
        old.stop()


def test_snapshot_status_recognizes_an_etcd_file(etcd: SyncClient, tmp_path: Path) -> None:
    etcd.put("a", "1")
    file = save(etcd, tmp_path / "backup.db")
    words = ["chainfire", "snapshot", "status", file]
    done = run_process(*words)
    assert done.returncode == 0, done.stderr
    assert "plasma chainfire import" in done.stderr
    assert "etcd" in done.stdout
    report = Cli().json(*words)
    assert report["kind"] == "etcd"
    assert report["total_keys"] == 1
    assert report["revision"] == etcd.get("a").header.revision


def test_the_largest_value_that_etcd_takes_is_copied(etcd: SyncClient, chainfire: SyncClient) -> None:
    value = bytes(1536 * 1024 - 30)
    etcd.put("large", value)
    run(url(etcd), chainfire)
    assert chainfire.get("large").kvs[0].value == value

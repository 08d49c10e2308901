"""Watches on a real cluster: leader failures, compactions, a stalled reader, and etcdctl."""

import asyncio
import shutil
import subprocess
import threading
from collections.abc import Iterator

import pytest
from watch_client import WatchCall

from plasmacloud.client import Client, Compacted
from reference_etcd import etcd_binary
from support.store import ChainFire
from support.wait import DEADLINE_S, wait_until

WRITES = 400


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ChainFire]:
    with ChainFire(tmp_path_factory.mktemp("watched"), members=3) as running:
        yield running


class Etcdctl:
    """A running ``etcdctl watch`` process and its output."""

    def __init__(self, *arguments: str, stdin: str = "") -> None:
        found = shutil.which("etcdctl", path=str(etcd_binary().parent))
        assert found is not None
        self._process = subprocess.Popen([found, *arguments], stdin=-1, stdout=-1, stderr=subprocess.STDOUT, text=True)
        assert self._process.stdin is not None
        self._process.stdin.write(stdin)
        self._process.stdin.flush()
        self.lines: list[str] = []
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self.lines.append(line.rstrip("\n"))

    def prints(self, *lines: str) -> None:
        """Wait until it has printed these lines, and nothing else since the last time."""
        wait_until(lambda: len(self.lines) >= len(lines), f"etcdctl prints {lines}")
        printed, self.lines[: len(lines)] = self.lines[: len(lines)], []
        assert printed == list(lines)

    def __enter__(self) -> "Etcdctl":
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._thread.join(DEADLINE_S)
        with self._process:  # closes its pipes and waits
            pass


def test_etcdctl_watch_prints_the_same_output_as_with_etcd(cluster: ChainFire) -> None:
    endpoint = f"--endpoints={cluster.followers()[0].client}"
    with cluster.client() as client:
        first = client.put("ctl/a", "1").header.revision
        client.put("ctl/a", "2")
        with Etcdctl(endpoint, "watch", "ctl/", "--prefix", f"--rev={first}", "--prev-kv") as watch:
            watch.prints("PUT", "ctl/a", "1", "PUT", "ctl/a", "1", "ctl/a", "2")
            client.delete("ctl/a")
            watch.prints("DELETE", "ctl/a", "2", "ctl/a", "")
        with Etcdctl(endpoint, "watch", "-i", stdin=f"watch ctl/a --rev={first}\nwatch ctl/b --rev={first}\n") as watch:
            watch.prints("PUT", "ctl/a", "1", "PUT", "ctl/a", "2", "DELETE", "ctl/a", "")
            client.put("ctl/b", "3")
            watch.prints("PUT", "ctl/b", "3")


def test_watchers_get_each_event_once_while_leaders_are_killed(cluster: ChainFire) -> None:
    """Each member has a watcher that fails over automatically, and one more watcher lags."""

    async def follow(endpoints: list[str], start: int, pause_s: float) -> list[tuple[int, bytes]]:
        heard: list[tuple[int, bytes]] = []
        async with Client(endpoints, timeout=DEADLINE_S) as client:
            async for batch in client.watch("w/", prefix=True, start_revision=start):
                heard += [(event.kv.mod_revision, event.kv.value) for event in batch.events]
                if heard[-1][1] == b"last":
                    return heard
                await asyncio.sleep(pause_s)
        return heard

    async def write(start: int) -> list[tuple[int, bytes]]:
        written = []
        async with Client(cluster.endpoints, timeout=DEADLINE_S) as client:
            for number in range(WRITES):
                value = b"last" if number == WRITES - 1 else b"%d" % number
                written.append(((await client.put(f"w/{number % 7}", value)).header.revision, value))
                if number in (100, 200):
                    leader = await asyncio.to_thread(cluster.leader)
                    lives = leader.log.count("ready to serve clients")
                    cluster.kill(leader)
                    # Start it on this thread, because a process dies with the thread that started it.
                    cluster.launch(leader)
                    await asyncio.to_thread(leader.wait_for_log, "ready to serve clients", times=lives + 1)
                if number == 300:
                    await client.compact(written[-50][0])
        return written

    async def main() -> None:
        async with Client(cluster.endpoints, timeout=DEADLINE_S) as client, asyncio.timeout(DEADLINE_S):
            start = (await client.put("w/begin", "")).header.revision + 1
            turned = [cluster.endpoints[at:] + cluster.endpoints[:at] for at in range(3)]
            watchers = [asyncio.create_task(follow(endpoints, start, 0)) for endpoints in turned]
            watchers.append(asyncio.create_task(follow(cluster.endpoints, start, 0.01)))
            written = await write(start)
            for heard in await asyncio.gather(*watchers, return_exceptions=True):
                if isinstance(heard, Compacted):
                    continue  # A watcher that lags behind the compaction gets an error.
                assert not isinstance(heard, BaseException), heard
                assert heard == written

    asyncio.run(main())


def test_a_stalled_watcher_does_not_delay_the_others(cluster: ChainFire) -> None:
    address = cluster.leader().client
    small = [("grpc.use_local_subchannel_pool", 1), ("grpc.http2.bdp_probe", 0)]
    frozen = WatchCall(address, options=small, reading=False)
    quick = [WatchCall(address, options=[("grpc.use_local_subchannel_pool", 1)]) for _ in range(3)]
    with cluster.client() as client:
        start = client.put("f/begin", "").header.revision + 1
        for call in (frozen, *quick):
            call.create(b"f/", b"f0", start_revision=start)
        for number in range(200):
            client.put("f/a", b"%d" % number + b"x" * 20_000)
        for call in quick:
            call.until(lambda _, call=call: len(list(call.events())) == 200)
        frozen.go_on()
        frozen.until(lambda _: len(list(frozen.events())) == 200)
        for call in (frozen, *quick):
            assert [event.kv.mod_revision for event in call.events()] == list(range(start, start + 200))
            call.close()

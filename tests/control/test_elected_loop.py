"""The elected loop on a real store, with a toy controller whose every double write would show."""

import asyncio
import signal
import sys
from collections.abc import Iterator
from functools import partial
from itertools import cycle
from pathlib import Path

import pytest
from client_calls import run_with_client
from toy_controller import ToyController

from plasmacloud.base.process import ManagedProcess
from plasmacloud.client import Client, OutcomeUnknown, Txn, TxnResult, Unavailable, mod_revision, put
from plasmacloud.control.loop import ElectedLoop
from plasmacloud.control.reconciler import Decision, Reconciler, View, Write
from support.store import Store
from support.wait import DEADLINE_S, wait_until_async

IDENTITIES = ("h1", "h2", "h3")


class Controllers:
    """Processes that run the toy controller, by identity."""

    def __init__(self, store: Store, prefix: str, logs: Path) -> None:
        program = str(Path(__file__).parent / "toy_controller.py")
        self.prefix = prefix
        self.processes = {
            identity: ManagedProcess(
                identity,
                [sys.executable, program, ",".join(store.endpoints), prefix, identity],
                log_path=logs / f"{identity}.log",
            )
            for identity in IDENTITIES
        }

    async def leader(self, client: Client) -> ManagedProcess:
        """Wait until a running controller leads, and return it."""
        async with asyncio.timeout(DEADLINE_S):
            async for leader in client.election(f"{self.prefix}/election").observe():
                if leader is not None and self.processes[leader.value.decode()].running:
                    return self.processes[leader.value.decode()]
        raise AssertionError("observing does not end")


@pytest.fixture
def controllers(request: pytest.FixtureRequest, cluster: Store, tmp_path: Path) -> Iterator[Controllers]:
    made = Controllers(cluster, f"toy/{request.node.name}", tmp_path)
    try:
        for process in made.processes.values():
            process.start()
        yield made
    finally:
        for process in made.processes.values():
            process.kill()


async def submit_requests(client: Client, prefix: str, names: range) -> None:
    for name in names:
        await wait_until_async(partial(client.put, f"{prefix}/wish/{name:04}"), tolerate=(OutcomeUnknown, Unavailable))


async def wait_until_handled(client: Client, prefix: str, count: int) -> None:
    async def granted() -> bool:
        return (await client.get(f"{prefix}/done/", prefix=True, count_only=True, timeout=DEADLINE_S)).count >= count

    await wait_until_async(granted, "all wishes are granted")
    versions = {kv.key: kv.version for kv in await client.get(f"{prefix}/done/", prefix=True, timeout=DEADLINE_S)}
    assert len(versions) == count
    assert {key: version for key, version in versions.items() if version != 1} == {}, "granted more than once"


@pytest.mark.extended
def test_each_request_is_handled_once_while_controllers_fail(cluster: Store, controllers: Controllers) -> None:
    """The leader is frozen in the middle of its work, the next one killed; the frozen one comes back and has lost."""
    prefix = controllers.prefix

    async def work(client: Client) -> None:
        await submit_requests(client, prefix, range(30))
        frozen = await controllers.leader(client)
        frozen.signal(signal.SIGSTOP)
        await submit_requests(client, prefix, range(30, 60))

        async def succeeded() -> bool:
            leader = await client.election(f"{prefix}/election").leader()
            return leader is not None and leader.value.decode() != frozen.name

        await wait_until_async(succeeded, "another one leads")
        frozen.signal(signal.SIGCONT)
        await submit_requests(client, prefix, range(60, 90))
        (await controllers.leader(client)).kill()
        await submit_requests(client, prefix, range(90, 120))
        await wait_until_handled(client, prefix, 120)

    run_with_client(cluster, work)


def test_each_request_is_handled_once_while_store_members_fail(cluster: Store, controllers: Controllers) -> None:
    """Writes under way at a member that freezes or dies have unknown outcomes."""
    prefix = controllers.prefix

    async def work(client: Client) -> None:
        await controllers.leader(client)
        await submit_requests(client, prefix, range(50))
        cluster.freeze(cluster.nodes[0])
        async with Client(cluster.endpoints[1:]) as others:
            await submit_requests(others, prefix, range(50, 100))
            await wait_until_handled(others, prefix, 100)
        await asyncio.to_thread(cluster.heal)
        cluster.kill(cluster.nodes[1])
        async with Client(cluster.endpoints[::2]) as others:
            await submit_requests(others, prefix, range(100, 150))
            await wait_until_handled(others, prefix, 150)

    run_with_client(cluster, work)


class LosesAnswers(Client):
    """Of four writes of a controller one is made and its answer lost, one is never made, and one is made much later."""

    def __init__(self, endpoints: list[str]) -> None:
        super().__init__(endpoints)
        self.late: list[Txn] = []
        self._fates = cycle(("well", "answer lost", "never made", "made later"))

    async def txn(self, txn: Txn, *, timeout: float | None = None) -> TxnResult:
        fate = next(self._fates) if txn.success and isinstance(txn.success[0], Txn) else "well"
        if fate in ("well", "answer lost"):
            done = await super().txn(txn, timeout=timeout)
            if fate == "well":
                return done
        elif fate == "made later":
            self.late.append(txn)
        raise OutcomeUnknown(fate)


def test_a_write_with_an_unknown_outcome_is_made_once(store: Store) -> None:
    """The controller rereads the state before it decides again, and a delayed write is then refused."""

    async def work(client: Client) -> None:
        await submit_requests(client, "unknown", range(20))
        async with LosesAnswers(store.endpoints) as unreliable:
            finished = asyncio.Event()
            running = asyncio.create_task(run_until(elected(unreliable, "unknown", ToyController("unknown")), finished))
            await wait_until_handled(client, "unknown", 20)
            assert unreliable.late
            assert not any([(await client.txn(txn)).succeeded for txn in unreliable.late])
            finished.set()
            await running
        await wait_until_handled(client, "unknown", 20)

    run_with_client(store, work)


async def run_until(loop: ElectedLoop, condition: asyncio.Event) -> None:
    running = asyncio.create_task(loop.run())
    try:
        async with asyncio.timeout(DEADLINE_S):
            await condition.wait()
    finally:
        running.cancel()
        await asyncio.wait([running])


def elected(client: Client, name: str, reconciler: Reconciler) -> ElectedLoop:
    return ElectedLoop(
        client, election=f"{name}-election", identity="me", prefixes=[f"{name}/"], reconciler=reconciler, ttl_s=60
    )


def test_a_controller_runs_again_after_the_delay_that_it_requested(store: Store) -> None:
    class DelayingController:
        def __init__(self) -> None:
            self.asked: list[float] = []
            self.done = asyncio.Event()

        def decide(self, view: View, now_s: float) -> Decision:
            self.asked.append(now_s)
            if len(self.asked) == 3:
                self.done.set()
            return Decision(again_in_s=0.1)

    async def work(client: Client) -> None:
        controller = DelayingController()
        await run_until(elected(client, "patient-controller", controller), controller.done)
        first, second, third = controller.asked[:3]
        assert first + 0.1 <= second <= third - 0.1

    run_with_client(store, work)


def test_a_controller_that_fails_is_asked_again_after_a_change(store: Store) -> None:
    class FailingController(ToyController):
        def decide(self, view: View, now_s: float) -> Decision:
            if not view:
                failed.set()
                raise LookupError("no records")
            return super().decide(view, now_s)

    async def work(client: Client) -> None:
        running = asyncio.create_task(run_until(elected(client, "fragile", FailingController("fragile")), finished))
        await asyncio.wait_for(failed.wait(), DEADLINE_S)
        await submit_requests(client, "fragile", range(1))
        await wait_until_handled(client, "fragile", 1)
        finished.set()
        await running

    failed, finished = asyncio.Event(), asyncio.Event()
    run_with_client(store, work)


def test_a_write_whose_comparison_fails_changes_nothing(store: Store) -> None:
    """The controller is asked again, with the records that were in its way."""

    class Late:
        def __init__(self) -> None:
            self.done = asyncio.Event()
            self.views: list[list[str]] = []

        def decide(self, view: View, now_s: float) -> Decision:
            self.views.append([kv.value.decode() for kv in view.values()])
            if len(self.views) > 1:
                self.done.set()
                return Decision()
            stale = Txn().when(mod_revision("late/key") == 1).then(put("late/key", "new"))
            return Decision((Write(stale, "comes too late"),))

    async def work(client: Client) -> None:
        await client.put("late/key", "old")
        controller = Late()
        await run_until(elected(client, "late", controller), controller.done)
        assert controller.views[:2] == [["old"], ["old"]]
        assert (await client.get("late/key")).kvs[0].value == b"old"
        assert not (await client.get("late-election/", prefix=True)).kvs, (
            "a cancelled loop must remove its election key"
        )

    run_with_client(store, work)


def test_a_controller_that_always_writes_is_throttled(store: Store) -> None:
    """Bounded by how often it writes in the time in which another key is written a hundred times."""

    class AlwaysWritingController:
        def decide(self, view: View, now_s: float) -> Decision:
            return Decision((Write(Txn().then(put("restless/key")), "writes"),))

    async def work(client: Client) -> None:
        running = asyncio.create_task(run_until(elected(client, "restless", AlwaysWritingController()), finished))

        async def slowed() -> bool:
            before = (await client.get("restless/key")).first
            for _ in range(100):
                await client.put("elsewhere")
            after = (await client.get("restless/key")).first
            return before is not None and after is not None and after.version - before.version < 5

        await wait_until_async(slowed, "it writes seldom")
        finished.set()
        await running

    finished = asyncio.Event()
    run_with_client(store, work)

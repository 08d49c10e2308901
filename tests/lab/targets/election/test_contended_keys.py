"""The clients of contended keys: how they classify responses and choose a server."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from election_helpers import HOST, Stub, failed
from val13x_handmade import plan

from plasmacloud.base.process import free_ports
from plasmacloud.lab.engine.etcd_connection import AttemptOutcome, KeyState
from plasmacloud.lab.engine.recorder import Recorder, load_record
from plasmacloud.lab.targets.election.api import ServerApi
from plasmacloud.lab.targets.election.contended_keys import PREFIX, ContendedKeys, put, read_key
from plasmacloud.verify.history import Outcome
from plasmacloud.verify.linearizability import Answer
from plasmacloud.verify.registers import Kind, RegisterOp, check_registers
from support.wait import DEADLINE_S, wait_until_async

Handler = Callable[[str, str], Awaitable[tuple[int, bytes] | None]]


def says(status: int, document: object) -> Handler:
    async def answer(method: str, path: str) -> tuple[int, bytes]:
        return status, json.dumps(document).encode()

    return answer


async def tried(handler: Handler) -> object:
    async with Stub(handler) as stub:
        api = ServerApi(HOST, stub.port)
        try:
            return await put(api, "k", "v", timeout=DEADLINE_S)
        finally:
            api.close()


@pytest.mark.parametrize(
    ("status", "document", "outcome", "kind"),
    [
        (200, {"key": "k", "value": "v", "epoch": "1.7", "version": 3}, Outcome.OK, ""),
        (200, {"strange": True}, Outcome.INFO, ""),
        (
            409,
            {"type": "urn:plasma:problem:stale-epoch", "outcome": "not-executed", "detail": "1.8 is newer"},
            Outcome.FAIL,
            "stale-epoch",
        ),
        (
            503,
            {"type": "urn:plasma:problem:outcome-unknown", "outcome": "unknown"},
            Outcome.INFO,
            "outcome-unknown",
        ),
        (500, {}, Outcome.INFO, ""),
    ],
)
def test_write_responses_are_classified(status: int, document: object, outcome: Outcome, kind: str) -> None:
    done = asyncio.run(tried(says(status, document)))
    assert (done.outcome, done.kind) == (outcome, kind)  # type: ignore[attr-defined]


def test_a_refused_connection_means_that_the_write_was_not_executed() -> None:
    (port,) = free_ports(1)
    done = asyncio.run(put(ServerApi(HOST, port), "k", "v", timeout=DEADLINE_S))
    assert (done.outcome, done.answered) == (Outcome.FAIL, False)


def test_read_responses_are_classified() -> None:
    async def life() -> None:
        for handler, seen in (
            (says(200, {"key": "k", "value": "v", "epoch": "1.7", "version": 3}), KeyState("v", 3)),
            (says(404, {"type": "urn:plasma:problem:not-found"}), KeyState()),
        ):
            async with Stub(handler) as stub:
                api = ServerApi(HOST, stub.port)
                assert await read_key(api, "k", timeout=DEADLINE_S) == seen
                api.close()
        for status, document in ((404, {"type": "about:blank"}), (503, {"detail": "no database"})):
            async with Stub(says(status, document)) as stub:
                api = ServerApi(HOST, stub.port)
                assert (await failed(read_key(api, "k", timeout=DEADLINE_S))).known is AttemptOutcome.NOT_EXECUTED
                api.close()

    asyncio.run(life())


class Store:
    """Keys with versions; ``leads`` says whether writes are taken."""

    def __init__(self) -> None:
        self.held: dict[str, tuple[str, int]] = {}

    def handler(self, leads: Callable[[], bool]) -> Handler:
        async def answer(method: str, path: str) -> tuple[int, bytes]:
            key = path.rpartition("/")[2]
            if method == "PUT":
                if not leads():
                    problem = {"type": "urn:plasma:problem:not-leader", "outcome": "not-executed"}
                    return 409, json.dumps(problem).encode()
                self.held[key] = (
                    f"{len(self.held)}.{self.held.get(key, ('', 0))[1]}",
                    self.held.get(key, ("", 0))[1] + 1,
                )
            if key not in self.held:
                return 404, b'{"type": "urn:plasma:problem:not-found"}'
            value, version = self.held[key]
            return 200, json.dumps({"key": key, "value": value, "epoch": "1.1", "version": version}).encode()

        return answer


class Counting(Recorder):
    """A recorder that can be waited for."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, plan())
        self.seen: list[RegisterOp] = []

    def register(self, op: RegisterOp) -> None:
        super().register(op)
        self.seen.append(op)

    async def until(self, condition: Callable[[list[RegisterOp]], bool]) -> None:
        """Wait until what was recorded from now on is so."""
        begin = len(self.seen)
        await wait_until_async(lambda: condition(self.seen[begin:]))


def taken(ops: list[RegisterOp], outcome: Outcome) -> bool:
    """Whether there are some writes and reads, the last write with this outcome."""
    writes = [op for op in ops if op.kind is Kind.WRITE]
    return len(writes) > 5 and len(ops) - len(writes) > 5 and writes[-1].outcome is outcome


@pytest.mark.parametrize("reachable", [True, False])
def test_clients_find_the_leader_and_avoid_dead_servers(tmp_path: Path, reachable: bool) -> None:
    """The stub stores other values than were sent, which is what the checker must notice."""
    recorder = Counting(tmp_path / "x")
    store = Store()
    first_leads = True

    async def life() -> None:
        nonlocal first_leads
        async with (
            Stub(store.handler(lambda: first_leads)) as one,
            Stub(store.handler(lambda: not first_leads)) as two,
        ):
            servers = {"one": (HOST, one.port), "two": (HOST, two.port)}
            clients = ContendedKeys(servers, recorder, plan(), lambda name: reachable or name == "one")
            clients.scenario = "test"
            clients.start()
            await recorder.until(lambda ops: taken(ops, Outcome.OK))
            first_leads = False
            await recorder.until(lambda ops: taken(ops, Outcome.OK if reachable else Outcome.FAIL))
            await clients.stop()
        recorder.flush()

    asyncio.run(life())
    attempts = load_record(tmp_path / "x").registers
    assert all(op.key.startswith(f"{PREFIX}test.") for op in attempts)
    assert {op.node for op in attempts} == ({"one", "two"} if reachable else {"one"})
    assert check_registers(attempts, max_steps=100_000).answer is Answer.VIOLATION

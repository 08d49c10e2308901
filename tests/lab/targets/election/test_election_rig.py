"""The election rig's HTTP connection, writers and plans."""

import asyncio
from pathlib import Path
from urllib.parse import unquote

import msgspec
import pytest
from election_helpers import HOST, Answer, Stub, failed
from val13_handmade import plan

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.process import free_ports
from plasmacloud.lab import planner
from plasmacloud.lab.engine.etcd_connection import AttemptOutcome
from plasmacloud.lab.engine.http_connection import HttpLink
from plasmacloud.lab.engine.plan import DEMO, FULL, RESILIENCE, Preset
from plasmacloud.lab.engine.ports import holder_of
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.planner import make_plans
from plasmacloud.lab.registry.scenarios import SCENARIOS
from plasmacloud.lab.targets.election.val13.scenarios import Val13
from plasmacloud.lab.targets.election.writers import MIN_CLIENTS, FencedWrites, trial_prefix
from plasmacloud.verify.history import Op, Outcome, broken_assumptions
from support.wait import DEADLINE_S


def test_requests_share_one_connection() -> None:
    async def echo(method: str, path: str) -> tuple[int, bytes]:
        return 200, f'"{method} {path}"'.encode()

    async def life() -> None:
        async with Stub(echo) as stub:
            link = HttpLink(HOST, stub.port)
            for _ in range(3):
                assert (await link.request("PUT", "/x", {"value": "v"}, timeout=DEADLINE_S)).json() == "PUT /x"
            assert stub.connections == 1
            link.drop()

    asyncio.run(life())


def test_a_refused_connection_means_not_executed() -> None:
    async def life() -> None:
        error = await failed(HttpLink(HOST, free_ports(1)[0]).request("PUT", "/x", {}, timeout=5))
        assert (error.known, error.answered) == (AttemptOutcome.NOT_EXECUTED, False)

    asyncio.run(life())


def test_a_connection_lost_after_the_request_has_an_unknown_outcome() -> None:
    async def hang_up(method: str, path: str) -> None:
        return None

    async def life() -> None:
        async with Stub(hang_up) as stub:
            link = HttpLink(HOST, stub.port)
            error = await failed(link.request("PUT", "/x", {}, timeout=DEADLINE_S))
            assert error.known is AttemptOutcome.UNKNOWN

    asyncio.run(life())


def test_a_timeout_has_an_unknown_outcome() -> None:
    async def late(method: str, path: str) -> tuple[int, bytes]:
        await asyncio.sleep(30)
        return 200, b""

    async def life() -> None:
        async with Stub(late) as stub:
            link = HttpLink(HOST, stub.port)
            error = await failed(link.request("PUT", "/x", {}, timeout=0.1))
            assert error.known is AttemptOutcome.UNKNOWN
            assert "no answer within 0.1 s" in str(error)

    asyncio.run(life())


def history(recorder: Recorder) -> list[Op]:
    recorder.flush()
    return [
        msgspec.json.decode(line, type=Op) for line in (recorder.directory / "history.jsonl").read_text().splitlines()
    ]


def test_writers_follow_the_leader_and_record_unanswered_writes_as_unknown(tmp_path: Path) -> None:
    """A leads first, and then hangs while B leads. Unanswered writes are unknown, and refused ones have failed."""
    leader = "a"
    release = asyncio.Event()
    unanswered = set()

    def server(name: str) -> Answer:
        async def answer(method: str, path: str) -> tuple[int, bytes] | None:
            key = path.rpartition("/")[2]
            if leader == "hung" and name == "a":
                unanswered.add(unquote(key).rpartition("/")[2])
                await release.wait()
                return None
            if leader == name:
                epoch = "1.1" if name == "a" else "1.2"
                return 200, msgspec.json.encode({"key": key, "value": "v", "epoch": epoch, "version": 1})
            return 409, b'{"detail":"not the leader","outcome":"not-executed"}'

        return answer

    async def life() -> None:
        nonlocal leader
        recorder = Recorder(tmp_path / "evidence", msgspec.structs.replace(plan(), clients=30, op_timeout_ms=200))
        async with Stub(server("a")) as a, Stub(server("b")) as b:
            servers = {"a": (HOST, a.port), "b": (HOST, b.port)}
            given = msgspec.structs.replace(plan(), clients=30, op_timeout_ms=200)
            writes = FencedWrites(servers, recorder, given)
            writes.start()
            assert await writes.wait(lambda: writes.acknowledged >= 20, timeout=DEADLINE_S)
            await writes.begin_trial(1)
            leader = "hung"
            assert await writes.wait(
                lambda: len(unanswered) >= 2 and writes.unknown >= 2 and writes.refused >= 2, timeout=DEADLINE_S
            )
            leader = "b"
            acknowledged = writes.acknowledged
            assert await writes.wait(lambda: writes.acknowledged >= acknowledged + 20, timeout=DEADLINE_S)
            release.set()
            await writes.stop()
        ops = history(recorder)
        assert broken_assumptions(ops) == []
        assert {op.node for op in ops if op.outcome is Outcome.OK and op.revision == 1} == {"a"}
        assert {op.node for op in ops if op.outcome is Outcome.OK and op.revision == 2} == {"b"}
        # On a starved machine, other requests may time out as well.
        unknown = {op.key.rpartition("/")[2] for op in ops if op.outcome is Outcome.INFO and op.node == "a"}
        assert unanswered <= unknown
        assert any(op.key.startswith(trial_prefix(1)) for op in ops)

    asyncio.run(life())


def test_several_clients_write_even_if_the_server_answers_at_once(tmp_path: Path) -> None:
    async def answer(method: str, path: str) -> tuple[int, bytes]:
        return 200, b'{"key": "k", "value": "v", "epoch": "1.1", "version": 1}'

    async def life() -> None:
        given = msgspec.structs.replace(plan(), clients=30, rate_per_s=10, op_timeout_ms=DEADLINE_S * 1000)
        recorder = Recorder(tmp_path / "evidence", given)
        async with Stub(answer) as stub:
            writes = FencedWrites({"a": (HOST, stub.port)}, recorder, given)
            writes.start()
            assert await writes.wait(lambda: writes.acknowledged >= MIN_CLIENTS, timeout=DEADLINE_S)
            await writes.stop()
        assert len({op.client for op in history(recorder)}) >= MIN_CLIENTS

    asyncio.run(life())


def test_the_holder_of_a_port_is_found() -> None:
    async def life() -> None:
        server = await asyncio.start_server(lambda reader, writer: None, HOST, 0)
        port = server.sockets[0].getsockname()[1]
        assert "process" in (holder_of(port) or "")
        server.close()
        await server.wait_closed()
        assert holder_of(port) is None

    asyncio.run(life())


# -- planning ----------------------------------------------------------------------------------------------------


@pytest.fixture
def _possible(monkeypatch: pytest.MonkeyPatch) -> None:
    """Suites can be planned, whatever this machine has, and there is a release to upgrade from."""
    monkeypatch.setattr(planner, "why_missing", lambda _: None)
    monkeypatch.setattr("plasmacloud.lab.targets.vmc.linux.scenarios.guest_problem", lambda: None)
    monkeypatch.setattr(Val13, "missing", lambda self: None)
    monkeypatch.setattr(
        Val13,
        "plan",
        lambda self, request: msgspec.structs.replace(
            plan(), trials=request.trials or request.preset.trials.get("val13", 1)
        ),
    )


def planned(
    *scenarios: str, targets: tuple[str, ...] = (), preset: Preset = FULL, trials: int | None = None
) -> list[str]:
    request = RunRequest(
        scenarios=scenarios,
        targets=targets,
        preset=preset,
        trials=trials,
        seed=1,
        nodes=3,
        clients=200,
        rate_per_s=800,
        op_timeout_ms=250,
        thresholds={},
    )
    return [f"{each.target}/{each.scenario} x {each.trials}" for each in make_plans(request)[0]]


@pytest.mark.usefixtures("_possible")
def test_a_suite_runs_alone_when_it_is_named_and_last_with_a_preset() -> None:
    assert planned("val13") == ["election/val13 x 1"]
    assert planned("val13", trials=20) == ["election/val13 x 20"]
    assert planned(targets=("election",)) == ["election/val13 x 1", "election/val13x x 3"]
    assert planned("leader-kill", "val13", targets=("canary",)) == ["canary/leader-kill x 20", "election/val13 x 1"]
    assert planned("leader-kill", targets=("canary",)) == ["canary/leader-kill x 20"]
    assert [name for name in planned(preset=DEMO) if "val13" in name] == ["election/val13 x 1"]
    assert (
        len([name for name in planned() if not name.startswith(("vmc/", "iam/", "prismnet/", "cluster/"))])
        == len([each for each in SCENARIOS.values() if not (each.any_node or each.when_asked or each.only_on)]) + 1
    )
    assert all("val13" not in name for name in planned(preset=RESILIENCE))


@pytest.mark.usefixtures("_possible")
@pytest.mark.parametrize(("scenario", "target"), [("val13", "canary"), ("leader-kill", "election")])
def test_a_suite_has_its_own_target_and_no_other(scenario: str, target: str) -> None:
    with pytest.raises(ConfigError, match=f"{scenario} cannot run on {target}") as caught:
        planned(scenario, targets=(target,))
    assert "val13 runs on election; val13x runs on election" in str(caught.value.hint)

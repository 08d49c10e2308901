"""Whatever breaks a watch, and wherever: every revision comes once, whole and in order."""

import asyncio
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scripted_watch import Fault, History, Session, watch_server

from plasmacloud.client import Client, Watch
from plasmacloud.client import watch as watch_module
from plasmacloud.client.endpoints import parse_endpoint
from plasmacloud.client.watch import answers_in_order
from support.wait import DEADLINE_S

histories = st.dictionaries(st.integers(2, 40), st.integers(1, 4), min_size=1, max_size=12)
sessions = st.builds(
    Session,
    revisions_per_answer=st.integers(1, 4),
    fragments=st.booleans(),
    progress=st.booleans(),
    answers=st.integers(0, 12),
    fault=st.sampled_from(Fault),
)


async def seen(watch: Watch, last: int) -> list[tuple[int, list[bytes]]]:
    """Revisions with the keys of their events, up to the last one."""
    found: list[tuple[int, list[bytes]]] = []
    async with asyncio.timeout(DEADLINE_S):
        async for batch in watch:
            found.append((batch.revision, [event.kv.key for event in batch.events]))
            if batch.revision == last:
                break
    return found


@settings(max_examples=60, deadline=None)
@given(histories, st.lists(sessions, max_size=5), st.integers(1, 40))
def test_an_interrupted_watch_delivers_every_event_once_in_order(
    history: History, script: list[Session], start: int
) -> None:
    history[50] = 1

    async def main() -> None:
        async with watch_server(history, script) as (_, endpoint), Client([endpoint], timeout=DEADLINE_S) as client:
            found = await seen(client.watch("", prefix=True, start_revision=start), 50)
        assert found == [
            (revision, [b"%d" % at for at in range(count)])
            for revision, count in sorted(history.items())
            if revision >= start
        ]

    with patch.object(watch_module, "SILENCE_S", 0.02), patch.object(watch_module, "ANSWER_S", 0.1):
        asyncio.run(main())


def test_a_watch_resumes_at_its_last_known_revision(monkeypatch: pytest.MonkeyPatch) -> None:
    """Resuming at the next revision could miss a deletion that a compaction at that revision removed."""
    monkeypatch.setattr(watch_module, "ANSWER_S", DEADLINE_S)
    cut_off = Session(1, fragments=False, progress=True, answers=5, fault=Fault.NO_LEADER)

    async def main() -> None:
        async with (
            watch_server({2: 1, 5: 1, 9: 1}, [cut_off]) as (server, endpoint),
            Client([endpoint], timeout=DEADLINE_S) as client,
        ):
            async with client.watch("", prefix=True, start_revision=1) as watch:
                assert [revision for revision, _ in await seen(watch, 9)] == [2, 5, 9]
            assert server.starts == [2, 5]

    asyncio.run(main())


@pytest.mark.parametrize("status", [{"leader": 0}, {"leader": 1, "raftIndex": 9, "raftAppliedIndex": 2}])
def test_a_watch_leaves_a_member_without_a_leader_or_with_a_stalled_disk(
    monkeypatch: pytest.MonkeyPatch, status
) -> None:
    """It lives and keeps the stream open, but delivers no new events."""
    monkeypatch.setattr(watch_module, "ANSWER_S", DEADLINE_S)

    async def main() -> None:
        async with watch_server({2: 1}, []) as (behind, old), watch_server({2: 1, 9: 1}, []) as (_, new):
            behind.status = status
            async with Client([old, new]) as client:
                client._caller.pool.record_success(parse_endpoint(old))  # ask this one first
                assert [revision for revision, _ in await seen(client.watch("", prefix=True, start_revision=1), 9)] == [
                    2,
                    9,
                ]
            assert behind.starts == [2]

    asyncio.run(main())


def test_a_slow_consumer_applies_backpressure(monkeypatch: pytest.MonkeyPatch) -> None:
    """Unread events must stay on the server instead of being buffered in the client."""
    monkeypatch.setattr(watch_module, "ANSWER_S", DEADLINE_S)
    history = dict.fromkeys(range(1, 2000), 1000)

    async def main() -> None:
        async with watch_server(history, []) as (server, endpoint), Client([endpoint], timeout=DEADLINE_S) as client:
            sent = 0
            answers = server._answers

            def counted(start: int, session: Session) -> object:
                nonlocal sent
                for answer in answers(start, session):
                    sent += answer.ByteSize()
                    yield answer

            with patch.object(server, "_answers", counted):
                async with client.watch("", prefix=True, start_revision=1) as watch:
                    await anext(watch)
                    before = -1
                    while sent > before:
                        before = sent
                        await asyncio.sleep(0.1)
                    assert 0 < sent < 4_000_000
                    assert len([await anext(watch) for _ in range(300)]) == 300

    asyncio.run(main())


def test_progress_replies_are_trusted_only_from_fixed_server_versions() -> None:
    assert [answers_in_order(version) for version in ("3.5.8", "3.4.25", "3.6.0", "3.5.0+chainfire.1")] == [True] * 4
    assert [answers_in_order(version) for version in ("3.5.7", "3.5.0", "3.4.24", "")] == [False] * 4

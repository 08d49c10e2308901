"""Health snapshots while the store loses its quorum or changes constantly."""

import asyncio
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest
from client_calls import repeat_until_known
from stories import Story

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.process import ManagedProcess
from plasmacloud.client import Client
from plasmacloud.console.server.audience import Audience
from plasmacloud.console.server.live import LivePages
from plasmacloud.identity.actor import Actor
from plasmacloud.operations.health.snapshot import Snapshot
from support.cli import PLASMA, invoke
from support.store import ChainFire
from support.wait import DEADLINE_S, wait_until


@pytest.fixture
def store(tmp_path: Path) -> Iterator[ChainFire]:
    """Three members, and in them the records of a calm cloud."""
    running = ChainFire(tmp_path, 3)

    async def fill() -> None:
        story = Story()
        story.run(db1=8, git=4)
        story.serve_disks("s1", "s2")
        async with Client(running.endpoints, timeout=DEADLINE_S) as client:
            for key, kv in story.cluster.store.view.items():
                await repeat_until_known(partial(client.put, key, kv.value))

    try:
        running.start()
        asyncio.run(fill())
        yield running
    finally:
        running.stop()


def wait_for_output(process: ManagedProcess, text: str) -> None:
    wait_until(lambda: text in process.log_path.read_text(), text, explain=process.log_path.read_text)


@pytest.mark.slow
def test_status_and_status_watch_report_the_loss_of_quorum(store: ChainFire, tmp_path: Path) -> None:
    plasma = ["--endpoints", store.address, "status"]
    argv = [*PLASMA, *plasma, "--watch"]
    watching = ManagedProcess("status", argv, log_path=tmp_path / "watched")
    watching.start()
    try:
        wait_for_output(watching, "✓ Any one host may die")
        store.kill(*store.nodes[1:])
        wait_for_output(watching, "✕ 1 of 3 votes left")
        alone = invoke(*plasma)
        assert alone.exit_code == ExitCode.FAILED
        assert (
            alone.stdout.splitlines()[0]
            == "✕ 1 of 3 votes left: no VM can start or fail over. Bring back one of n2 and n3"
        )
        assert "VMs up: unknown" in alone.stdout
        store.start(store.nodes[1])
        wait_for_output(watching, "! No other host may die: the store has 2 of 3 votes, and none to spare")
    finally:
        watching.stop()


class Busy:
    """A follower of a cloud in which something has happened whenever one looks."""

    age_s = 0.0

    def __init__(self) -> None:
        self.story = Story()
        self.story.run(**{f"v{number}": 1 for number in range(20)})
        self.looks = 0
        self.view = {}
        self.mirror = Mock(revision=1)

    async def keep_asking(self) -> None:
        await asyncio.sleep(10 * DEADLINE_S)

    def current(self) -> Snapshot:
        self.looks += 1
        for number in range(20):
            self.story.cluster.order(f"v{number}", paused=bool(self.looks % 2))
            self.story.cluster.order(f"v{number}", deleted=bool(self.looks % 2))
        return self.story.snapshot()

    async def changed(self, _timeout_s: float) -> bool:
        return True


def test_events_and_cached_pages_are_bounded_under_constant_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plasmacloud.console.server.live._PAUSE_S", 0.0)
    monkeypatch.setattr("plasmacloud.console.server.live._REST", 0)
    audience = Audience((), reads_only=False, project="", actor=Actor(), directory=None)

    async def watch() -> LivePages:
        live = LivePages(Busy())  # type: ignore[arg-type]
        running = asyncio.create_task(live.run(None))
        while live.version < 120:
            await live.wake()
            before = live.version
            for number in range(30):
                live.page(audience, f"/vms/nobody-{before}-{number}")
            await live.changed(before, DEADLINE_S)
            assert live.version > before
        running.cancel()
        return live

    live = asyncio.run(watch())
    assert len(live.scene.events) == 500, "of more than a thousand"
    assert len(live._pages) <= 100

"""What the console knows while the store changes, stands still, and changes very fast."""

import asyncio
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner
from etcd_process import ChainFire
from stories import Story

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.process import ManagedProcess
from plasmacloud.cli.main import cli
from plasmacloud.client import Client
from plasmacloud.common.authorization.actor import Actor
from plasmacloud.console.server.audience import Audience
from plasmacloud.console.server.live import LivePages
from plasmacloud.operations.health.snapshot import Snapshot

WITHIN_S = 60.0


@pytest.fixture
def store(tmp_path: Path) -> Iterator[ChainFire]:
    """Three members, and in them the records of a calm cloud."""
    running = ChainFire(tmp_path, 3)

    async def fill() -> None:
        story = Story()
        story.run(db1=8, git=4)
        story.serve_disks("s1", "s2")
        async with Client(running.endpoints) as client:
            for key, kv in story.cluster.store.view.items():
                await client.put(key, kv.value)

    try:
        running.start()
        asyncio.run(fill())
        yield running
    finally:
        running.stop()


def told(process: ManagedProcess, text: str) -> None:
    """Wait until it has said so."""
    deadline_s = time.monotonic() + WITHIN_S
    while text not in (said := process.log_path.read_text()):
        assert time.monotonic() < deadline_s, f"no {text!r} in:\n{said}"
        time.sleep(0.05)


@pytest.mark.slow
def test_without_a_majority_the_last_member_tells_and_who_watches_hears_of_it(store: ChainFire, tmp_path: Path) -> None:
    plasma = ["--endpoints", ",".join(store.endpoints), "status"]
    argv = [sys.executable, "-m", "plasmacloud", *plasma, "--watch"]
    watching = ManagedProcess("status", argv, log_path=tmp_path / "watched")
    watching.start()
    try:
        told(watching, "✓ Any one host may die")
        for member in store.members[1:]:
            member.kill()
        told(watching, "✕ 1 of 3 votes left")
        alone = CliRunner().invoke(cli, plasma)
        assert alone.exit_code == ExitCode.FAILED
        assert (
            alone.stdout.splitlines()[0]
            == "✕ 1 of 3 votes left: no VM can start or fail over. Bring back one of m2 and m3"
        )
        assert "VMs up: 0 of 2" in alone.stdout
        store.members[1].start()
        told(watching, "! No other host may die: the store has 2 of 3 votes, and needs them all")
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

    def current(self) -> Snapshot:
        self.looks += 1
        for number in range(20):
            self.story.cluster.order(f"v{number}", paused=bool(self.looks % 2))
            self.story.cluster.order(f"v{number}", deleted=bool(self.looks % 2))
        return self.story.snapshot()

    async def changed(self, _timeout_s: float) -> bool:
        return True


def test_however_much_happens_the_newest_is_kept_and_no_more(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plasmacloud.console.server.live._PAUSE_S", 0.0)
    monkeypatch.setattr("plasmacloud.console.server.live._REST", 0)
    audience = Audience((), reads_only=False, project="", actor=Actor(), directory=None)

    async def watch() -> LivePages:
        live = LivePages(Busy())  # type: ignore[arg-type]
        running = asyncio.create_task(live.run())
        while live.version < 120:
            before = live.version
            for number in range(30):
                live.page(audience, f"/vms/nobody-{before}-{number}")
            await live.changed(before, WITHIN_S)
            assert live.version > before
        running.cancel()
        return live

    live = asyncio.run(watch())
    assert len(live.scene.events) == 500, "of more than a thousand"
    assert len(live._pages) <= 100

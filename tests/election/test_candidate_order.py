"""The order of notifications and session calls when leadership ends, recorded with a fake session."""

import asyncio

import pytest
from contest import run

from plasmacloud.election.candidate import Listener, ObservedLeader, SessionCandidate
from plasmacloud.election.errors import ElectionUnavailable
from plasmacloud.election.leadership import Epoch, Leadership
from plasmacloud.election.timers import Timers
from support.wait import wait_until_async


class RecordingSession:
    """Grants everything at once; a keepalive is answered only as long as ``alive``."""

    def __init__(self, notes: list[str], listener: Listener) -> None:
        self.notes = notes
        self.listener = listener
        self.alive = True
        self.number = 0
        self._gone = asyncio.Event()

    async def connect(self) -> None:
        if "cut" in self.notes:
            raise ElectionUnavailable("once is enough")

    async def ask(self) -> bool:
        return True

    async def keepalive(self) -> None:
        if not self.alive:
            await self._gone.wait()
            raise ElectionUnavailable("cut")

    async def raise_epoch(self) -> Epoch:
        return Epoch(1, 1)

    async def release(self, epoch: Epoch) -> None:
        self.notes.append(f"released {epoch}")

    def cut(self) -> None:
        self.notes.append("cut")
        self._gone.set()


class RecordingCandidate:
    """A candidate on a `RecordingSession`, with one ordered list of role changes and session calls."""

    def __init__(self, demote_after: float = 200.0) -> None:
        self.notes: list[str] = []
        self.sessions: list[RecordingSession] = []
        timers = Timers(keepalive=0.02, demote_after=demote_after, session_timeout=2 * demote_after, lock_timeout=0.05)
        self.candidate = SessionCandidate(self._open, node_id="a", timers=timers, on_change=self._note)
        self.running = asyncio.get_running_loop().create_task(self.candidate.run())

    def _open(self, listener: Listener) -> RecordingSession:
        self.sessions.append(RecordingSession(self.notes, listener))
        return self.sessions[-1]

    def _note(self, view: Leadership) -> None:
        assert view.role is self.candidate.leadership.role, "the notification must match the candidate's role"
        self.notes.append(view.role.value)


def test_the_leader_steps_down_before_its_session_is_closed() -> None:
    async def main() -> None:
        recorder = RecordingCandidate(demote_after=2.0)
        await wait_until_async(lambda: recorder.candidate.leadership.leads, "it leads")
        recorder.sessions[0].alive = False
        await wait_until_async(lambda: "cut" in recorder.notes, "it gives up")
        assert recorder.notes[recorder.notes.index("cut") - 1] == "follower"
        await recorder.candidate.stop()
        await recorder.running

    run(main())


def test_a_stopping_leader_changes_its_role_before_it_releases_the_lock() -> None:
    async def main() -> None:
        recorder = RecordingCandidate()
        await wait_until_async(lambda: recorder.candidate.leadership.leads, "it leads")
        await recorder.candidate.stop()
        await recorder.running
        assert recorder.notes[-3:] == ["stopped", "released 1.1", "cut"]

    run(main())


def test_a_newer_epoch_ends_the_leadership(capsys: pytest.CaptureFixture[str]) -> None:
    async def main() -> None:
        recorder = RecordingCandidate()
        await wait_until_async(lambda: recorder.candidate.leadership.leads, "it leads")
        recorder.sessions[0].listener.seen(ObservedLeader("b", Epoch(1, 2)))
        assert not recorder.candidate.leadership.leads
        assert recorder.notes[-2:] == ["follower", "cut"]
        await recorder.candidate.stop()
        await recorder.running

    run(main())
    assert "epoch 1.2 was committed by b" in capsys.readouterr().err


def test_a_failing_listener_does_not_prevent_stepping_down() -> None:
    async def main() -> None:
        recorder = RecordingCandidate()
        await wait_until_async(lambda: recorder.candidate.leadership.leads, "it leads")
        recorder.candidate._on_change = lambda _: 1 / 0  # type: ignore[assignment]
        recorder.sessions[0].listener.lost("the cable")
        assert not recorder.candidate.leadership.leads
        assert recorder.notes[-1] == "cut"
        await recorder.candidate.stop()
        await recorder.running

    run(main())


def test_resigning_without_leadership_changes_nothing() -> None:
    async def main() -> None:
        recorder = RecordingCandidate()
        assert not await recorder.candidate.resign(1.0)
        await wait_until_async(lambda: recorder.candidate.leadership.leads, "it leads")
        assert await recorder.candidate.resign(60.0)
        assert not await recorder.candidate.resign(60.0)
        await recorder.candidate.stop()
        await recorder.running

    run(main())

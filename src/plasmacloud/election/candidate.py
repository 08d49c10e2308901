"""The I/O driver for the elector state machine: it owns the backend session, the timer and the callbacks.

After every decision of the elector, the role changes first. Readers see the new role and callbacks run before anything
is awaited and before the session is closed. Only then are the actions executed, each as a task of its session. Results
from the tasks of a closed session are ignored.
"""

import asyncio
import random
import time
from collections.abc import Callable
from typing import NamedTuple, Protocol

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.election.elector import Action, Elector, Signal, State
from plasmacloud.election.errors import ElectionRefused, ElectionUnavailable
from plasmacloud.election.leadership import Epoch, Leadership, OnChange, OnKeepalive, Role
from plasmacloud.election.timers import Timers

_log = get_logger("election")
_TASKS_END_WITHIN_S = 1.0
_HINTS = {
    Signal.EPOCH_OVERDUE.value: "another transaction has locked the election's row, or the commit is waiting for a "
    "missing synchronous standby; check pg_stat_activity",
    Signal.EXPIRED.value: "the backend or the network path to it is stalled",
}


class ObservedLeader(NamedTuple):
    """The leader as observed in the backend. ``holder_id`` is empty if there is currently no leader."""

    holder_id: str
    epoch: Epoch | None


class Session(Protocol):
    """A session with an election backend. Its methods raise `ElectionError` and return promptly after `cut`."""

    async def connect(self) -> None:
        """Connect and prepare the session for the other methods."""
        ...

    async def ask(self) -> bool:
        """Try to acquire the lock and return whether it was granted."""
        ...

    async def keepalive(self) -> None:
        """Refresh the session and verify that it is still alive."""
        ...

    async def raise_epoch(self) -> Epoch:
        """Commit a new epoch. This must fail unless the session holds the lock."""
        ...

    async def release(self, epoch: Epoch) -> None:
        """Release the lock and record the end of the epoch."""
        ...

    def cut(self) -> None:
        """Drop all connections immediately, without notifying the server. Idempotent."""
        ...


class Listener(NamedTuple):
    """Callbacks through which a session reports asynchronous events."""

    lost: Callable[[str], None]  # called with the reason when the session ends
    seen: Callable[[ObservedLeader], None]


OpenSession = Callable[[Listener], Session]
_ROLES = {
    State.IDLE: Role.STOPPED,
    State.CONFIRMING: Role.CANDIDATE,
    State.LEADING: Role.LEADER,
    State.STOPPING: Role.STOPPED,
    State.STOPPED: Role.STOPPED,
}


class SessionCandidate:
    """A `Candidate` that works with any `Session` implementation. Run it only once, on a single event loop."""

    def __init__(
        self,
        open_session: OpenSession,
        *,
        node_id: str,
        timers: Timers,
        on_change: OnChange | None = None,
        on_keepalive: OnKeepalive | None = None,
        rng: random.Random | None = None,
    ) -> None:
        self.node_id = node_id
        self.timers = timers
        self._open_session = open_session
        self._on_change = on_change
        self._on_keepalive = on_keepalive
        self._elector = Elector(timers, rng or random.Random())
        self._session: Session | None = None
        self._observed = ObservedLeader("", None)
        self._role = Role.STOPPED
        self._since = time.time()
        self._notified: Leadership | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._changed = asyncio.Event()
        self._refusal: Exception | None = None
        self._last_problem = ""
        self._releasing: Epoch | None = None

    # -- Candidate interface ---------------------------------------------------------------------------------------

    @property
    def leadership(self) -> Leadership:
        elector, now = self._elector, time.monotonic()
        role = _ROLES.get(elector.state, Role.FOLLOWER)
        if role is Role.LEADER:
            if elector.leads(now):
                return self._view(role, self.node_id, elector.epoch, elector.valid_until)
            role = Role.FOLLOWER
        holder = self._observed.holder_id
        return self._view(role, "" if holder == self.node_id else holder, self._observed.epoch, 0.0)

    @property
    def problem(self) -> str:
        """The error from the last attempt to use the backend, or an empty string if it succeeded."""
        return self._last_problem

    async def run(self) -> None:
        """See `Candidate.run`. Cancellation gives up leadership without notifying the backend."""
        if self._is_in(State.STOPPED):
            return
        self._feed(Signal.START)
        try:
            await self._until(State.STOPPED)
        finally:
            self._abandon()
            if self._timer is not None:
                self._timer.cancel()
            if self._tasks:
                await asyncio.wait(self._tasks, timeout=_TASKS_END_WITHIN_S)
        if self._refusal is not None:
            raise self._refusal

    async def stop(self) -> None:
        self._feed(Signal.STOP)
        await self._until(State.STOPPED)

    async def resign(self, hold_off_s: float) -> bool:
        if not self._is_in(State.LEADING, State.CONFIRMING):
            return False
        self._feed(Signal.RESIGN, hold_off_s=hold_off_s)
        while self._is_in(State.RESIGNING):
            await self._changed.wait()
        return True

    def _abandon(self) -> None:
        """Stop without notifying the backend, in case `run` was interrupted."""
        if not self._is_in(State.IDLE, State.PAUSED, State.STOPPED):
            self._feed(Signal.SESSION_LOST, session=self._elector.session, why="the candidate was cancelled")
        self._feed(Signal.STOP)

    # -- state machine ---------------------------------------------------------------------------------------------

    def _feed(
        self,
        signal: Signal,
        *,
        session: int = 0,
        why: str = "",
        epoch: Epoch | None = None,
        hold_off_s: float = 0.0,
    ) -> None:
        held = self._elector.epoch
        actions = self._elector.handle(
            signal, time.monotonic(), session=session, why=why, epoch=epoch, hold_off_s=hold_off_s
        )
        self._after(actions, held)

    def _on_time(self) -> None:
        self._timer = None
        held = self._elector.epoch
        self._after(self._elector.tick(time.monotonic()), held)

    def _after(self, actions: list[Action], held: Epoch | None) -> None:
        """Publish the elector's new state and execute its actions. ``held`` is its epoch before the transition."""
        elector = self._elector
        if held is not None and elector.epoch is None:
            self._releasing = held
            self._report_end(held)
        elif held is None and elector.epoch is not None:
            self._observed = ObservedLeader(self.node_id, elector.epoch)
            _log.info("acquired leadership", holder=self.node_id, epoch=str(elector.epoch))
        if elector.state is State.PAUSED and Action.CUT in actions and elector.why != Signal.RESIGN.value:
            self._note_problem(elector.why, _HINTS.get(elector.why))
        if elector.state in (State.PAUSED, State.CONNECTING, State.STOPPED):
            self._observed = ObservedLeader("", self._observed.epoch)
        self._notify()
        for action in actions:
            self._execute(action)
        self._changed.set()
        self._changed = asyncio.Event()
        if self._timer is not None:
            self._timer.cancel()
        deadline = elector.next_deadline()
        self._timer = None
        if deadline is not None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(max(0.0, deadline - time.monotonic()), self._on_time)

    def _report_end(self, held: Epoch) -> None:
        if self._elector.state in (State.RESIGNING, State.STOPPING):
            _log.info("resigned leadership", holder=self.node_id, epoch=str(held))
        else:
            why = self._elector.why or "stopped"
            _log.warning("lost leadership", holder=self.node_id, epoch=str(held), why=why)

    def _notify(self) -> None:
        role = _ROLES.get(self._elector.state, Role.FOLLOWER)
        if role is not self._role:
            self._role, self._since = role, time.time()
        view = self.leadership
        told, self._notified = self._notified, view
        if told is not None and (told.role, told.leader_id, told.epoch) == (view.role, view.leader_id, view.epoch):
            return
        if self._on_change is not None:
            try:
                self._on_change(view)
            except Exception:  # noqa: BLE001 - a failing callback must not prevent a step-down
                _log.error("leadership change callback failed", exc_info=True)

    def _view(self, role: Role, leader_id: str, epoch: Epoch | None, valid_until: float) -> Leadership:
        return Leadership(
            node_id=self.node_id,
            role=role,
            leader_id=leader_id,
            epoch=epoch,
            since=self._since,
            valid_until=valid_until,
        )

    # -- effects ---------------------------------------------------------------------------------------------------

    def _execute(self, action: Action) -> None:
        if action is Action.CUT:
            self._cut()
            return
        number = self._elector.session
        if action is Action.CONNECT:
            self._session = self._open_session(
                Listener(
                    lost=lambda why: self._lost(number, why),
                    seen=lambda observed: self._seen(number, observed),
                )
            )
        assert self._session is not None, f"cannot {action.value} without a session"
        task = asyncio.get_running_loop().create_task(self._answer(action, self._session, number))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _cut(self) -> None:
        if self._session is not None:
            self._session.cut()
            self._session = None

    async def _answer(self, action: Action, session: Session, number: int) -> None:
        """Execute one action and feed its result to the elector."""
        try:
            await self._perform(action, session, number)
        except ElectionRefused as refusal:
            if self._is_current(number):
                self._refusal = refusal
                _log.error("election backend is misconfigured; stopping", problem=str(refusal), hint=refusal.hint)
                self._feed(Signal.REFUSED, session=number, why=str(refusal))
        except ElectionUnavailable as problem:
            self._failed(action, number, problem)
        except Exception as defect:  # noqa: BLE001 - run() raises it
            _log.error("unexpected error; stopping the election candidate", doing=action.value, exc_info=True)
            if self._is_current(number):
                self._refusal = defect
                self._feed(Signal.REFUSED, session=number, why=repr(defect))

    async def _perform(self, action: Action, session: Session, number: int) -> None:
        if action is Action.CONNECT:
            await session.connect()
            self._feed(Signal.CONNECTED, session=number)
        elif action is Action.ASK:
            granted = await session.ask()
            if not granted:
                self._succeeded()
            self._feed(Signal.GRANTED if granted else Signal.DENIED, session=number)
        elif action is Action.KEEPALIVE:
            sent_at = time.monotonic()
            await session.keepalive()
            self._feed(Signal.ACKED, session=number)
            if self._on_keepalive is not None:
                self._on_keepalive(time.monotonic() - sent_at)
        elif action is Action.RAISE_EPOCH:
            epoch = await session.raise_epoch()
            self._succeeded()
            self._feed(Signal.EPOCH_COMMITTED, session=number, epoch=epoch)
        else:
            assert self._releasing is not None
            await session.release(self._releasing)
            self._feed(Signal.RELEASED, session=number)

    def _note_problem(self, problem: str, hint: str | None) -> None:
        if problem != self._last_problem:  # log a long outage once, not on every retry
            _log.warning(
                "election backend is unavailable; retrying", problem=problem, **({"hint": hint} if hint else {})
            )
        self._last_problem = problem

    def _succeeded(self) -> None:
        if self._last_problem:
            _log.info("election backend is available again")
        self._last_problem = ""

    def _failed(self, action: Action, number: int, problem: PlasmaError) -> None:
        if not self._is_current(number):
            return
        text = str(problem)
        self._note_problem(text, problem.hint)
        signals = {Action.CONNECT: Signal.CONNECT_FAILED, Action.RAISE_EPOCH: Signal.EPOCH_FAILED}
        self._feed(signals.get(action, Signal.SESSION_LOST), session=number, why=text)

    def _lost(self, number: int, why: str) -> None:
        if self._is_current(number):
            self._feed(Signal.SESSION_LOST, session=number, why=why)

    def _seen(self, number: int, observed: ObservedLeader) -> None:
        if not self._is_current(number):
            return
        own = self._elector.epoch
        if own is not None:
            if observed.epoch is not None and observed.epoch > own:
                why = f"epoch {observed.epoch} was committed by {observed.holder_id or 'another node'}"
                self._feed(Signal.SUPERSEDED, session=number, why=why)
            return
        self._observed = observed
        self._notify()

    def _is_current(self, number: int) -> bool:
        return number == self._elector.session

    async def _until(self, state: State) -> None:
        while not self._is_in(state):
            await self._changed.wait()

    def _is_in(self, *states: State) -> bool:
        return self._elector.state in states

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.node_id} {self._elector.state.value}>"

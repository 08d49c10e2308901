"""Live upgrade of the keeper: the process executes the new version with ``exec``.

The guests remain its children and are unaffected. State is passed in a memory file and in inherited descriptors
(`HandoverState`). The sequence ensures that the lease is watched at all times:

1. The new version does a dry run as a child: it reads the state and exits. If that fails, nothing changes.
2. Right after a lease renewal, a forked `handover_guard` starts watching the lease.
3. The process executes the new version. If ``exec`` fails, the old version continues.
4. The new version takes over the guests and dismisses the guard. It gets its own lease and moves the host's key
   to it, so the key never disappears and the host never looks dead.

If the process is killed in between, its guests die with it, as always. If the new version does not reach step 4 within
`BEGINS_WITHIN_S`, it is killed by a kernel timer that survives ``exec``.
"""

import os
import signal
import socket
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final, NoReturn

import msgspec

from plasmacloud.base.logging import get_logger
from plasmacloud.base.process import ManagedProcess, ProcessError
from plasmacloud.base.signals import stopping_signals
from plasmacloud.client.leases import boottime_s
from plasmacloud.vmc.host.config import HostConfig
from plasmacloud.vmc.host.data_dir import DataDir
from plasmacloud.vmc.host.keeper import handover_guard
from plasmacloud.vmc.host.keeper.guest_process import GuestHandoverState
from plasmacloud.vmc.host.keeper.lease_guard import GuardTimes, HeldLease
from plasmacloud.vmc.host.keeper.log_relay import LogRelay

BEGINS_WITHIN_S: Final = 60.0
REPLACES: Final = signal.SIGUSR2
"""The signal that tells the keeper to upgrade to the installed version."""
_PREPARED_WITHIN_S: Final = 60.0
_WATCHES_WITHIN_S: Final = 0.3
_FRESH: Final = 0.8
"""The fraction of the lease that must remain at handover, to give the new version the most time."""

log = get_logger("keeper")


class HandoverState(msgspec.Struct, frozen=True, kw_only=True):
    """The keeper's complete state at handover. Later releases read it too, so new fields need defaults.

    ``lock`` (of the data directory), ``consoles`` and ``stand_in`` are file descriptors. ``running`` lists the guests
    that run under ``lease``; ``epoch`` and ``since_s`` are as in `LeaseGuard`.
    """

    config: HostConfig
    incarnation: str
    accelerator: str
    lock: int
    consoles: int
    lease: HeldLease | None = None
    epoch: int = 0
    since_s: float = 0.0
    running: tuple[str, ...] = ()
    guests: tuple[GuestHandoverState, ...] = ()
    agent_pid: int = 0
    stand_in: int = -1
    stand_in_pid: int = 0
    logs: dict[int, str] = {}  # see `LogRelay.pipes`

    @property
    def descriptors(self) -> tuple[int, ...]:
        """The file descriptors that must stay open across ``exec``."""
        guests = (number for guest in self.guests for number in (guest.monitor, guest.exit_fd))
        numbers = (self.lock, self.consoles, self.stand_in, *guests, *self.logs)
        return tuple(number for number in numbers if number >= 0)


def _command(inheritance: HandoverState) -> tuple[int, list[str]]:
    """Write the state to a memory file; return its descriptor and the command line that reads it."""
    file = os.memfd_create("keeper")
    os.write(file, msgspec.json.encode(inheritance))
    return file, [sys.executable, "-m", "plasmacloud", "host", "take-over", str(file)]


class Handover:
    """Drives a handover to a new keeper version.

    ``look`` returns the current state, or None if a handover is not possible now. ``let_go`` is called before ``exec``.
    """

    def __init__(
        self, data_dir: DataDir, look: Callable[[], HandoverState | None], let_go: Callable[[], None], logs: LogRelay
    ) -> None:
        self._logs = logs
        self._data_dir = data_dir
        self._look = look
        self._let_go = let_go
        self._asked = False
        self._trial: ManagedProcess | None = None
        self._until_s = 0.0

    def ask(self) -> None:
        """Request a handover, which `tick` carries out."""
        self._asked = True

    def tick(self, now_s: float) -> None:
        """Advance a requested handover. Does not return if the new version takes over."""
        if self._asked and self._trial is None:
            self._asked = False
            self._begin_trial(now_s)
        elif self._trial is not None and now_s > self._until_s:
            self._trial.kill()
            self._stay(f"the handover did not start within {_PREPARED_WITHIN_S:g} s")
        elif self._trial is not None and self._trial.returncode:
            self._stay(f"the new version cannot take over: {self._last_log_line()}")
        elif self._trial is not None and self._trial.returncode == 0 and self._data_dir.worker.is_idle:
            inheritance = self._look()
            lease = inheritance.lease if inheritance is not None else None
            is_fresh = lease is not None and lease.valid_until_s - boottime_s() > lease.ttl_s * _FRESH
            if inheritance is not None and lease is not None and is_fresh and self._logs.hold():
                self._hand_over(msgspec.structs.replace(inheritance, logs=self._logs.pipes), lease)

    def _begin_trial(self, now_s: float) -> None:
        inheritance = self._look()
        if inheritance is None:
            self._stay("the host has no lease, or a guest is busy with a command or a migration's switchover")
            return
        log.info("starting handover to a new keeper version")
        file, argv = _command(inheritance)
        trial = ManagedProcess("the next keeper", [*argv, "--trial"], log_path=self._log, pass_fds=(file,))
        try:
            self._log.unlink(missing_ok=True)
            trial.start()
            self._trial, self._until_s = trial, now_s + _PREPARED_WITHIN_S
        except ProcessError as error:
            self._stay(str(error))
        finally:
            os.close(file)

    def _hand_over(self, inheritance: HandoverState, lease: HeldLease) -> None:
        """Start the guard and execute the new version. Returns only on failure."""
        self._let_go()
        times = GuardTimes.of(lease.ttl_s)
        guests = (guest for guest in inheritance.guests if guest.order.vm in inheritance.running)
        pause_at_s = lease.valid_until_s - times.pause_before_s
        pid, guard_socket = handover_guard.begin(
            tuple(handover_guard.RunningGuest(guest.monitor, guest.exit_fd) for guest in guests),
            pause_at_s=pause_at_s,
            kill_at_s=lease.valid_until_s - times.freeze_before_s,
        )
        problem = "the process that guards the lease during the handover did not start"
        try:
            # A busy machine is slow to start the guard. Nothing is due before the pause, so this keeper can wait.
            guard_socket.settimeout(max(_WATCHES_WITHIN_S, (pause_at_s - boottime_s()) / 2))
            if guard_socket.recv(1) == handover_guard.READY:
                begin(msgspec.structs.replace(inheritance, stand_in=guard_socket.fileno(), stand_in_pid=pid))
        except OSError as error:
            problem = str(error)
        handover_guard.end(pid)
        guard_socket.close()
        self._stay(problem)

    def _stay(self, problem: str) -> None:
        self._trial = None
        log.error("keeper handover failed; the current version keeps running", problem=problem)

    @property
    def _log(self) -> Path:
        return self._data_dir.path / "next-keeper.log"

    def _last_log_line(self) -> str:
        try:
            said = self._log.read_text(errors="replace").strip().rpartition("\n")[2]
        except OSError:
            said = ""
        return said or f"status {self._trial.returncode if self._trial else 0}"


def begin(inheritance: HandoverState) -> NoReturn:
    """Execute the new keeper version. If ``exec`` fails, restore the process state and raise `OSError`."""
    file, argv = _command(inheritance)
    kept = (file, *inheritance.descriptors)
    signals = {*stopping_signals(), REPLACES}
    signal.pthread_sigmask(signal.SIG_BLOCK, signals)  # deferred until the new version can handle them
    signal.setitimer(signal.ITIMER_REAL, BEGINS_WITHIN_S)
    try:
        for number in kept:
            os.set_inheritable(number, True)
        os.execv(argv[0], argv)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        for number in kept:
            os.set_inheritable(number, False)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, signals)
        os.close(file)


def inherit(file: int) -> HandoverState:
    """Read the state left by the previous keeper version. Raises `msgspec.MsgspecError`."""
    state = os.pread(file, os.fstat(file).st_size, 0)
    os.close(file)
    return msgspec.json.decode(state, type=HandoverState)


def complete_handover(inheritance: HandoverState) -> None:
    """Complete the handover: cancel the timer and dismiss the guard process."""
    signal.setitimer(signal.ITIMER_REAL, 0)
    for number in inheritance.descriptors:
        os.set_inheritable(number, False)
    handover_guard.relieve(socket.socket(fileno=inheritance.stand_in), _WATCHES_WITHIN_S)
    handover_guard.end(inheritance.stand_in_pid)

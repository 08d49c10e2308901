"""Another version of the keeper takes over the host: the same process begins to run another program.

So the guests stay its children, and notice nothing. What the next program needs is in a file in memory, and in
descriptors that stay open (`Inheritance`). The order makes sure that at every moment somebody watches the lease:

1. The next program is started once for a trial, as a child: it reads the inheritance, and ends. If it cannot, nothing
   has happened.
2. The lease was renewed just now. A `stand_in` watches it from here on.
3. The process begins to run the next program. If the kernel refuses, the old one goes on.
4. That program looks after the guests, and then relieves the stand-in. It takes a lease of its own, to which the host's
   key moves: the key is never missing, so the host never was.

A process that is killed in between takes its guests along, as always. A program that does not get so far within
`BEGINS_WITHIN_S` is killed by a timer of the kernel, which goes on across step 3.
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
from plasmacloud.vmc.host.keeper import handover_guard as stand_in
from plasmacloud.vmc.host.keeper.guest_process import KeptGuest
from plasmacloud.vmc.host.keeper.lease_guard import GuardTimes, HeldLease

BEGINS_WITHIN_S: Final = 60.0
REPLACES: Final = signal.SIGUSR2
"""Tells the keeper that there is another version of it."""
_PREPARED_WITHIN_S: Final = 60.0
_WATCHES_WITHIN_S: Final = 0.3
_FRESH: Final = 0.8
"""Of the lease, when it is handed over: the next program has the most time then."""

log = get_logger("keeper")


class Inheritance(msgspec.Struct, frozen=True, kw_only=True):
    """All that a keeper knows and has. A later version reads it as well: new fields have defaults.

    ``lock`` of the data directory, ``consoles``, ``stand_in``: numbers of descriptors. ``running``: guests that run,
    under the ``lease``; the other fields about it as in `LeaseGuard`.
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
    guests: tuple[KeptGuest, ...] = ()
    agent_pid: int = 0
    stand_in: int = -1
    stand_in_pid: int = 0

    @property
    def descriptors(self) -> tuple[int, ...]:
        """All that have to stay open."""
        guests = (number for guest in self.guests for number in (guest.monitor, guest.exit_fd))
        return tuple(number for number in (self.lock, self.consoles, self.stand_in, *guests) if number >= 0)


def _command(inheritance: Inheritance) -> tuple[int, list[str]]:
    """The file in memory, and the command line of the program that reads it."""
    file = os.memfd_create("keeper")
    os.write(file, msgspec.json.encode(inheritance))
    return file, [sys.executable, "-m", "plasmacloud", "host", "take-over", str(file)]


class Succession:
    """``look``: what there is to inherit now; None: this is no moment for it. ``let_go``: called before the end."""

    def __init__(self, data_dir: DataDir, look: Callable[[], Inheritance | None], let_go: Callable[[], None]) -> None:
        self._data_dir = data_dir
        self._look = look
        self._let_go = let_go
        self._asked = False
        self._trial: ManagedProcess | None = None
        self._until_s = 0.0

    def ask(self) -> None:
        """There is another version. `tick` does the rest."""
        self._asked = True

    def tick(self, now_s: float) -> None:
        """Do what is due. Does not return when the other version takes over."""
        if self._asked and self._trial is None:
            self._asked = False
            self._begin_trial(now_s)
        elif self._trial is not None and now_s > self._until_s:
            self._trial.kill()
            self._stay(f"this was not possible within {_PREPARED_WITHIN_S:g} s")
        elif self._trial is not None and self._trial.returncode:
            self._stay(f"it cannot take over: {self._last_words()}")
        elif self._trial is not None and self._trial.returncode == 0:
            inheritance = self._look()
            lease = inheritance.lease if inheritance is not None else None
            if inheritance is not None and lease is not None:
                ttl_s = inheritance.config.lease_ttl_s
                if lease.valid_until_s - boottime_s() > ttl_s * _FRESH:
                    self._hand_over(inheritance, lease)

    def _begin_trial(self, now_s: float) -> None:
        inheritance = self._look()
        if inheritance is None:
            self._stay("the host has no lease now, or is just talking to its guests")
            return
        log.info("another version is to take over")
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

    def _hand_over(self, inheritance: Inheritance, lease: HeldLease) -> None:
        """Returns when it has failed."""
        self._let_go()
        times = GuardTimes.of(inheritance.config.lease_ttl_s)
        guests = (guest for guest in inheritance.guests if guest.order.vm in inheritance.running)
        pid, door = stand_in.begin(
            tuple(stand_in.RunningGuest(guest.monitor, guest.exit_fd) for guest in guests),
            pause_at_s=lease.valid_until_s - times.pause_before_s,
            kill_at_s=lease.valid_until_s - times.kill_before_s,
        )
        problem = "nobody would watch the lease meanwhile"
        try:
            door.settimeout(_WATCHES_WITHIN_S)
            if door.recv(1) == stand_in.READY:
                begin(msgspec.structs.replace(inheritance, stand_in=door.fileno(), stand_in_pid=pid))
        except OSError as error:
            problem = str(error)
        stand_in.end(pid)
        door.close()
        self._stay(problem)

    def _stay(self, problem: str) -> None:
        self._trial = None
        log.error("no other version takes over; this one goes on", problem=problem)

    @property
    def _log(self) -> Path:
        return self._data_dir.path / "next-keeper.log"

    def _last_words(self) -> str:
        try:
            said = self._log.read_text(errors="replace").strip().rpartition("\n")[2]
        except OSError:
            said = ""
        return said or f"status {self._trial.returncode if self._trial else 0}"


def begin(inheritance: Inheritance) -> NoReturn:
    """Run the next program in this process. Raises ``OSError`` when the kernel refuses; then all is as before."""
    file, argv = _command(inheritance)
    kept = (file, *inheritance.descriptors)
    signals = {*stopping_signals(), REPLACES}
    signal.pthread_sigmask(signal.SIG_BLOCK, signals)  # they wait: nobody would power the guests down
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


def inherit(file: int) -> Inheritance:
    """What the program before this one has left. Raises `msgspec.MsgspecError`."""
    inheritance = msgspec.json.decode(os.pread(file, os.fstat(file).st_size, 0), type=Inheritance)
    os.close(file)
    return inheritance


def is_here(inheritance: Inheritance) -> None:
    """This program looks after the guests: call off the timer, and relieve the stand-in."""
    signal.setitimer(signal.ITIMER_REAL, 0)
    for number in inheritance.descriptors:
        os.set_inheritable(number, False)
    stand_in.relieve(socket.socket(fileno=inheritance.stand_in), _WATCHES_WITHIN_S)
    stand_in.end(inheritance.stand_in_pid)

"""The conditions that every machine checks, whether or not it runs VMs: its roles, drives, clock and certificate."""

import asyncio
import contextlib
import random
import time
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base import pki
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.file_worker import FileWorker
from plasmacloud.base.process_info import command_line
from plasmacloud.base.supervised import supervised
from plasmacloud.base.tasks import run_all
from plasmacloud.base.tls import TlsFiles
from plasmacloud.base.waiting import until_tick_s
from plasmacloud.client import Client, ClientError
from plasmacloud.client.leases import boottime_s
from plasmacloud.cluster import encryption
from plasmacloud.cluster.checks.drive_speed import DriveSpeedCheck
from plasmacloud.cluster.members import list_machines
from plasmacloud.cluster.registration import Machine
from plasmacloud.cluster.space_check import USERS, SpaceCheck, role_directories
from plasmacloud.cluster.supervisor.machine_state import MachineState, read_state, running_supervisor
from plasmacloud.cluster.supervisor.policy import RoleProblem, RoleState
from plasmacloud.cluster.supervisor.readiness import ANSWER_S
from plasmacloud.common.http_api.http_client import client_tls, fetch, parse_url
from plasmacloud.control.condition_publisher import publish_conditions
from plasmacloud.control.conditions import Condition, Effect

CLOCK_TOLERANCE_S: Final = 30.0
RENEWAL: Final = (
    "copy the certificate to any directory on a machine with the CA key, run this command there, "
    "and copy it back. No restart is needed"
)
_POLL_S: Final = 2.0
_SPACE_POLL_S: Final = 5.0
_UNREADY_POLLS: Final = 4
_FIRST_START_POLLS: Final = 60
_RESTART_NOTE_POLLS: Final = 150
_CLOCK_POLLS: Final = 150
_RECHECK_POLLS: Final = 3
_PEERS: Final = 4
_X509_V_FLAG_NO_CHECK_TIME: Final = 0x200000
_DETAILS: Final = "plasma cluster members"


class RoleCheck:
    """Reports roles that stay unready or were restarted. It counts polls, so time without the CPU is no evidence."""

    def __init__(self) -> None:
        self._polls = 0
        self._good_at: dict[str, int] = {}
        self._has_run: set[str] = set()
        self._restarts: dict[str, int] = {}
        self._noted_until: dict[str, int] = {}
        self._problems: dict[str, str] = {}
        self._supervised_at = 0

    def poll(self, state: MachineState | None, *, is_supervised: bool = True) -> list[Condition]:
        self._polls += 1
        conditions = []
        if is_supervised or state is None:
            self._supervised_at = self._polls
        elif self._polls - self._supervised_at >= _UNREADY_POLLS:
            message = "has lost its `plasma server` process, so a role that fails is not restarted"
            conditions.append(Condition(kind="server", message=message, command="systemctl start plasma"))
        for role in state.roles if state is not None and not state.stopping else ():
            name = role.name
            if role.restarts > self._restarts.get(name, role.restarts):
                self._noted_until[name] = self._polls + _RESTART_NOTE_POLLS
            self._restarts[name] = role.restarts
            if role.state in (RoleState.READY, RoleState.ENDED):
                self._has_run.add(name)
            elif role.state is not RoleState.STARTING:
                self._has_run.discard(name)
            if role.state not in (RoleState.STARTING, RoleState.ENDED):
                self._good_at[name] = self._polls
                self._problems.pop(name, None)
            unready = self._polls - self._good_at.setdefault(name, self._polls)
            is_hung = role.problem_kind == RoleProblem.UNRESPONSIVE  # The supervisor has already waited for it.
            if is_hung or unready >= (_UNREADY_POLLS if name in self._has_run else _FIRST_START_POLLS):
                if role.problem_kind != RoleProblem.UNPROBED:  # A crash loop keeps its reason.
                    self._problems[name] = role.problem
                message = f"has a problem with its {name} role: {self._problems.get(name) or 'it is not ready'}"
                conditions.append(Condition(kind="role", subject=name, message=message, command=_DETAILS))
            elif self._polls < self._noted_until.get(name, 0):
                message = f"has recently restarted its {name} role"
                conditions.append(Condition(kind="role", subject=name, message=message, effect=Effect.NOTE))
        return conditions


def check_certificate(file: Path, now: datetime) -> list[Condition]:
    """Check the machine's certificate. Established connections outlive it, but new ones fail."""
    try:
        certificate = pki.read_certificate(file)
    except ConfigError:
        problem = "cannot be read"
    else:
        if certificate.not_before <= now <= certificate.not_after:
            return []
        problem = "has expired" if now > certificate.not_after else "is not valid yet"
    message = f"has a certificate that {problem}: check its clock and {file}. If the clock is right, {RENEWAL}"
    command = f"plasma pki renew {file.name} --dir /etc/plasma/pki"
    return [Condition(kind="certificate", message=message, effect=Effect.AVOID, command=command)]


def certain_offset_s(sent_s: float, received_s: float, peer_s: float) -> float:
    """Return how far the local clock is certainly ahead of a peer's. A slow answer widens the doubt, not the offset."""
    return max(0.0, sent_s - peer_s) + min(0.0, received_s - peer_s)


async def read_clock(url: str, tls: TlsFiles | None, timeout_s: float = ANSWER_S) -> float:
    """Return how far a machine's clock is certainly ahead of the local one. Raises `PlasmaError` and `ValueError`.

    Dates in certificates fail exactly when a clock is wrong, so this public request checks none and presents none.
    """
    context, sent_s = client_tls(ca=tls.authority) if tls else None, time.time()
    if context is not None:
        context.verify_flags |= _X509_V_FLAG_NO_CHECK_TIME
    answer = await fetch("GET", parse_url(f"{url}/livez"), timeout_s=timeout_s, tls=context)
    return -certain_offset_s(sent_s, time.time(), parsedate_to_datetime(answer.headers.get("date", "")).timestamp())


async def read_clocks(urls: Sequence[str], tls: TlsFiles | None) -> dict[str, float]:
    """Return the result of `read_clock` for each machine that answers."""
    answers = await asyncio.gather(*(read_clock(url, tls) for url in urls), return_exceptions=True)
    return {url: answer for url, answer in zip(urls, answers, strict=True) if isinstance(answer, float)}


def check_clock(offsets_s: Mapping[str, float]) -> list[Condition]:
    """Blame the local clock if it differs in the same direction from those of most peers, given by name."""
    for sign, direction in ((1, "ahead of"), (-1, "behind")):
        if 2 * sum(sign * offset_s > CLOCK_TOLERANCE_S for offset_s in offsets_s.values()) > len(offsets_s):
            peers = "the other machines" if len(offsets_s) > 1 else f"{min(offsets_s)} (either clock may be wrong)"
            message = f"has a clock that is more than {CLOCK_TOLERANCE_S:g} s {direction} {peers}"
            return [Condition(kind="clock", message=message, command="timedatectl set-ntp true")]
    return []


class MachineChecks:
    """Runs the checks and publishes their conditions."""

    def __init__(self, client: Client, machine: Machine) -> None:
        self._client = client
        self._machine = machine
        self._local: list[Condition] = []
        self._clock: list[Condition] = []
        self._space, self._backup_space = SpaceCheck(), SpaceCheck()
        self._space_worker, self._backup_space_worker = FileWorker(), FileWorker()
        self._speed = DriveSpeedCheck(machine.run_dir)

    async def run(self) -> None:
        """Run until cancelled."""
        jobs = {
            "checking the roles and the certificate": self._check_locally,
            "comparing clocks": self._compare_clocks,
            "checking the free space": self._check_space,
            "checking the backups' free space": self._check_backup_space,
            "timing the drives": self._speed.run,
            "publishing the machine's conditions": self._publish,
        }
        await run_all(*(supervised(what, job) for what, job in jobs.items()))

    async def _publish(self) -> None:
        await publish_conditions(self._client, self._machine.name, "machine", lambda: self._local + self._clock)

    async def _check_space(self) -> None:
        def poll() -> None:
            if (state := read_state(self._machine.run_dir)) is not None:
                self._space.poll(role_directories(state, [role for role in USERS if role != "backup"]))
                with contextlib.suppress(OSError):  # A device has just been removed.
                    surveys.append(encryption.survey(command_line(role.pid) for role in state.roles))

        surveys: list[dict[str, bool]] = []
        while True:
            await asyncio.sleep(_SPACE_POLL_S)
            await asyncio.wrap_future(self._space_worker.submit(poll))
            if surveys:
                self._machine.encrypted.clear()
                self._machine.encrypted.update(surveys.pop())

    async def _check_backup_space(self) -> None:
        """Measure the backup folder on a thread of its own, so that a hung share does not freeze the other checks."""

        def poll() -> None:
            if (state := read_state(self._machine.run_dir)) is not None:
                self._backup_space.poll(role_directories(state, ["backup"]))

        while True:
            await asyncio.sleep(_SPACE_POLL_S)
            await asyncio.wrap_future(self._backup_space_worker.submit(poll))

    async def _check_locally(self) -> None:
        roles, machine = RoleCheck(), self._machine
        while True:
            space = {each.subject: each for each in self._backup_space.conditions + self._space.conditions}
            machine.drive_conditions[:] = [*space.values(), *self._speed.conditions]
            is_supervised = bool(running_supervisor(machine.run_dir))
            self._local = (
                roles.poll(read_state(machine.run_dir), is_supervised=is_supervised) + machine.drive_conditions
            )
            if machine.pki is not None:
                problems = check_certificate(machine.pki / f"{machine.name}.crt", datetime.now(UTC))
                self._local += problems
                if machine.links is not None:
                    machine.links.announce_certificate(invalid=bool(problems))
            await asyncio.sleep(until_tick_s(_POLL_S))

    async def _compare_clocks(self) -> None:
        """Ask a few peers rarely, but promptly after the local clock was set, and often while it is wrong."""
        while True:
            boot_s, polls = time.time() - boottime_s(), _RECHECK_POLLS
            with contextlib.suppress(ClientError, msgspec.MsgspecError):
                peers = [each for each in await list_machines(self._client) if each.name != self._machine.name]
                names = {each.status.url: each.name for each in peers if each.status is not None}
                ahead_s = await read_clocks(random.sample([*names], min(_PEERS, len(names))), self._machine.tls)
                offsets_s = {names[url]: -each for url, each in ahead_s.items()}
                self._clock = check_clock(offsets_s)
                if not self._clock and (offsets_s or not peers):
                    polls = _CLOCK_POLLS
            for _ in range(polls):
                await asyncio.sleep(until_tick_s(_POLL_S))
                if abs(time.time() - boottime_s() - boot_s) > CLOCK_TOLERANCE_S / 2:
                    break

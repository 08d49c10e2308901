"""Puts guests into control groups, which share the CPUs among them and enforce their CPU limits.

`base.control_groups` shows the layout. A limit covers only the vCPU threads. QEMU's other threads answer the keeper,
serve the disks and carry out migrations, and would miss their deadlines if they had to share the guest's quota.

Under systemd, the groups are in a transient scope that is delegated to this host. They cannot be below
``plasma.service``: the kernel admits no process to a group that passes controllers on to its children, so systemd could
not restart a crashed supervisor while guests run. ``DelegateSubgroup=`` would avoid that, but Debian 12 lacks it.
"""

import asyncio
import contextlib
import functools
import math
import os
import subprocess
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from plasmacloud.base import control_groups
from plasmacloud.base.control_groups import PARENT, SLICE, VCPUS, guest_group, is_unified, own_groups
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.process import launch
from plasmacloud.vmc.host.data_dir import run_stem
from plasmacloud.vmc.host.protocol import GuestState, GuestView

_ALL_GUESTS_WEIGHT: Final = 50
"""A service has the weight 100, so the machine's roles get two thirds of the CPU time if they need it."""
_VCPU_WEIGHT: Final = 10
_MAX_WEIGHT: Final = 10_000
_PERIOD_US: Final = 100_000
_HOLDER: Final = "holder"
_SCOPE_WITHIN_S: Final = 5.0
_POLL_S: Final = 0.02
_RETRY_S: Final = 30.0
_SCOPE_PROPERTIES: Final = (
    "Delegate=cpu",  # It also keeps systemd from stopping the scope when one guest is killed for lack of memory.
    f"CPUWeight={_ALL_GUESTS_WEIGHT}",
    "TasksMax=infinity",
    "DefaultDependencies=no",  # Otherwise a shutdown would kill the guests while the host is still draining.
)

log = get_logger("agent")


class _Member(NamedTuple):
    pid: int
    vcpus: int


class GuestGroups:
    """The control groups of one host's guests. Create it in the agent, whose parent is the keeper.

    Guests get their weights in `run`, so that no start, migration or failover waits for systemd or the kernel. Changes
    take turns, because systemd refuses to create the scope twice.
    """

    def __init__(self, accelerator: str) -> None:
        # Emulated guests usually share a workstation with other work, and keep the ranks of `keeper.priority`.
        self._weighs_all = accelerator == "kvm" and os.geteuid() == 0
        self._guests: dict[str, _Member | None] = {}  # by group: None unless the guest runs
        self._changed = asyncio.Event()
        self._turn = asyncio.Lock()
        self._parent_problem, self._ask_again_s = "", -math.inf

    def follow(self, guests: Iterable[GuestView], vcpus: Mapping[str, int]) -> None:
        """Tell `run` which guests exist. ``vcpus`` is by VM."""
        now = {
            _name(it): _Member(it.pid, vcpus[it.vm]) if it.state is GuestState.RUNNING and it.vm in vcpus else None
            for it in guests
            if it.state is not GuestState.ENDED
        }
        if now != self._guests:
            self._guests = now
            self._changed.set()

    async def run(self) -> None:
        """Give each running guest its weight, and remove the groups of guests that have exited, until cancelled."""
        weighed: dict[str, _Member] = {}
        problem = ""
        while True:
            self._changed.clear()
            guests, reported, problem = self._guests, problem, ""
            weighed = {name: it for name, it in weighed.items() if name in guests}
            for name, member in guests.items() if self._weighs_all else ():
                if member is not None and member != weighed.get(name):
                    try:
                        await self._change(functools.partial(self._weigh, name, member))
                        weighed[name] = member
                    except ConfigError as error:
                        problem = str(error)
            if problem and not reported:
                log.warning("a guest has no CPU weight, only its niceness; retrying", problem=problem)
            await self._change(lambda: control_groups.remove_unused_groups(self._guests))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_RETRY_S if problem else None):
                    await self._changed.wait()

    def may_be_limited(self, guest: GuestView) -> bool:
        """Return whether a guest has ever had a CPU limit on this host."""
        return control_groups.cpu_statistics(guest.pid) is not None

    async def limit(self, guest: GuestView, vcpu_threads: Collection[int], cores: float) -> None:
        """Set a guest's CPU limit, or lift it with 0. This can be repeated. Raises `ConfigError`."""

        def work() -> None:
            group = self._weigh(_name(guest), _Member(guest.pid, len(vcpu_threads)))
            # QEMU is not trusted to name only its own threads.
            _limit(group, {*vcpu_threads} & {*map(int, os.listdir(f"/proc/{guest.pid}/task"))}, cores)

        await self._change(work)

    async def _change(self, work: Callable[[], object]) -> None:
        try:
            async with self._turn:
                try:
                    await asyncio.to_thread(work)
                except FileNotFoundError:  # Another host on this machine has removed a group that was still empty.
                    await asyncio.to_thread(work)
        except OSError as error:
            reason = f"{error.filename}: {error.strerror}" if os.geteuid() == 0 else "it does not run as root"
            raise ConfigError(f"the host cannot use control groups ({reason})") from error

    def _weigh(self, name: str, member: _Member) -> Path:
        group = guest_group(member.pid)
        if group is None:
            group = self._parent() / name
            group.mkdir(exist_ok=True)
            _write(group / "cgroup.procs", member.pid)
        _set_weight(group, min(_MAX_WEIGHT, _VCPU_WEIGHT * member.vcpus))
        return group

    def _parent(self) -> Path:
        """Return `_create_parent`. A failure is remembered, or each guest in turn would wait for a hung systemd."""
        if time.monotonic() >= self._ask_again_s:
            try:
                return _create_parent()
            except ConfigError as error:
                self._parent_problem, self._ask_again_s = str(error), time.monotonic() + _RETRY_S
        raise ConfigError(self._parent_problem)


def _name(guest: GuestView) -> str:
    return f"{run_stem(guest.vm, guest.uuid, guest.generation)}.{guest.pid}"


def _limit(group: Path, vcpu_threads: Collection[int], cores: float) -> None:
    vcpus, quota_us = group / VCPUS, round(cores * _PERIOD_US)
    vcpus.mkdir(exist_ok=True)
    if is_unified(group):
        _write(vcpus / "cgroup.type", "threaded")
        _write(group / "cgroup.subtree_control", "+cpu")
        _write(vcpus / "cpu.max", f"{quota_us or 'max'} {_PERIOD_US}")
    else:
        _write(vcpus / "cpu.cfs_period_us", _PERIOD_US)
        _write(vcpus / "cpu.cfs_quota_us", quota_us or -1)
    members = vcpus / ("cgroup.threads" if is_unified(group) else "tasks")
    for thread in {*vcpu_threads} - {*map(int, members.read_text().split())}:
        _write(members, thread)


def _create_parent() -> Path:
    """Return the group that holds the groups of all guests, after creating it if necessary."""
    candidates = own_groups()
    if is_unified(candidates[0]) and _may_ask_systemd():
        parent = _create_scope()
    else:  # as in the lab, whose machines have no init system
        usable = (it for it in candidates if not is_unified(it) or _passes_cpu_on(it))
        if (above := next(usable, None)) is None:
            raise ConfigError("the host's control group has no CPU controller")
        parent = above / PARENT
        parent.mkdir(exist_ok=True)
        _set_weight(parent, _ALL_GUESTS_WEIGHT)
    if is_unified(parent):
        _write(parent / "cgroup.subtree_control", "+cpu")
    return parent


def _passes_cpu_on(group: Path) -> bool:
    return "cpu" in (group / "cgroup.subtree_control").read_text().split()


def _may_ask_systemd() -> bool:
    """Return whether this is root in the PID namespace of systemd, which would otherwise move the wrong process."""
    is_own_proc = Path("/proc/self").readlink().name == str(os.getpid())
    return os.geteuid() == 0 and is_own_proc and Path("/proc/1/comm").read_text() == "systemd\n"


def _create_scope() -> Path:
    """Return this host's scope. It needs a process in order to exist, which ends with the keeper, like the guests."""
    keeper = os.getppid()
    scope = control_groups.MOUNT / SLICE / f"{PARENT}-{keeper}.scope"
    if not scope.exists():
        options = [f"--unit={scope.name}", f"--slice={SLICE}", *(f"--property={it}" for it in _SCOPE_PROPERTIES)]
        holder = ["tail", f"--pid={keeper}", "--follow", "/dev/null"]
        process = launch(
            ["systemd-run", "--scope", "--quiet", "--collect", "--description=PlasmaCloud guests", *options, *holder],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            start_new_session=True,
        )
        deadline_s = time.monotonic() + _SCOPE_WITHIN_S
        while process.poll() is None and time.monotonic() < deadline_s:
            if Path(f"/proc/{process.pid}/comm").read_text() == "tail\n":
                break
            time.sleep(_POLL_S)
        else:
            process.kill()
            process.wait()
            raise ConfigError(f"systemd has not created {scope.name}; see the host's agent.log")
    (scope / _HOLDER).mkdir(exist_ok=True)
    for pid in (scope / "cgroup.procs").read_text().split():
        _write(scope / _HOLDER / "cgroup.procs", pid)
    return scope


def _set_weight(group: Path, weight: int) -> None:
    if is_unified(group):
        _write(group / "cpu.weight", weight)
    else:
        _write(group / "cpu.shares", weight * 1024 // 100)


def _write(file: Path, value: object) -> None:
    try:
        with file.open("r+b", buffering=0) as opened:
            opened.write(str(value).encode())
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(file)) from None

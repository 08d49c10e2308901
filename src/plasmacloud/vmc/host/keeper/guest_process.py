"""The keeper's handle for one QEMU process: a child process, and a socket pair that serves as its QMP monitor.

This monitor needs no file, exists before QEMU does, and cannot be taken by another client. QMP is documented at
https://www.qemu.org/docs/master/interop/qmp-spec.html. Commands are sent without waiting, and their effects are learned
from events. After `stop`, the STOP event means that no vCPU runs, but the reply can take as long as an unreachable disk
does. Until then QEMU accepts no other command and no new monitor connection, except for out-of-band commands on a
monitor that is already open, such as this one (`Guest.disconnect_disk`).

With ioeventfd, even the STOP event waits for the disk. A guest that has not confirmed its pause in time is therefore
frozen with SIGSTOP. That stops it as surely as SIGKILL would, but it can continue if it still belongs to this host.

A guest is also frozen if it must pause during the switchover of a live migration. QEMU has then stopped it, but ignores
`stop`, and resumes it if the migration fails. The STOP event does not tell its cause, and may even follow the failure.
So once a guest has begun a migration, only its run state or the migration's completion proves that a pause will last.
"""

import contextlib
import os
import re
import signal
import socket
import time
from collections.abc import Mapping
from enum import Enum
from pathlib import Path
from typing import Any, Final, Self

import msgspec

from plasmacloud.base.process import ManagedProcess, ProcessError
from plasmacloud.vmc.host.data_dir import DataDir, file_stem, run_stem
from plasmacloud.vmc.host.keeper.line_socket import Disconnected, LineSocket
from plasmacloud.vmc.host.keeper.log_relay import LogRelay
from plasmacloud.vmc.host.protocol import DEAD_STATES, HUNG, GuestState, GuestView, Start
from plasmacloud.vmc.host.qemu import nbd_connection
from plasmacloud.vmc.model.devices import NIC_SLOTS
from plasmacloud.vmc.model.grants import Instance

QUIT_WITHIN_S = 2.0
"""How long QEMU gets to flush and exit; with an unreachable disk it would wait forever."""

PRESS_EVERY_S = 5.0
"""The power button is pressed repeatedly, because a booting guest misses it. Repeats do not disturb a shutdown."""

QUERY_EVERY_S = 2.0
"""How often QEMU is asked for its run state. The reply also shows that its main loop works."""

YANK_AFTER_S = 30.0
"""A QEMU that is silent for this long may be blocked on a migration's target. It would soon be killed as hung."""

RESUME_WITHIN_S = 15.0
"""How long a stopping host waits for a paused guest to run and shut down. This outlasts a failover of its disk."""

_NETDEVS = tuple(f"net{slot}" for slot in (0, *NIC_SLOTS))  # see `netdev_id`
_HOST_DEVICE_IDS = ("id=hostport", "id=hostusb")  # see `passthrough_options`
_MAX_LINE_BYTES = 1 << 20
_POWER_BUTTON = "i/h 0x602"
"""Reads the enable register of ACPI's fixed events (ACPI 6.5, 4.8.4.1.2), which the firmware puts at this port."""
_POWER_BUTTON_ENABLED = 1 << 8
_PORT_VALUE = re.compile(r"= 0x([0-9a-f]+)")


class Isolation(Enum):
    """A guest's progress through `isolated_shutdown`. It never goes back."""

    NONE = "none"
    BEGUN = "begun"
    DISCONNECTED = "disconnected"  # QEMU has confirmed that the guest is paused, and that no NIC has a link
    RESUMED = "resumed"


_MAY_RUN = (Isolation.NONE, Isolation.RESUMED)


class _Message(msgspec.Struct, frozen=True):
    """The fields of a QMP message that the keeper uses."""

    event: str = ""
    data: dict[str, Any] = {}
    id: str = ""
    error: Any = None
    value: Any = msgspec.field(default=None, name="return")
    greeting: dict[str, Any] = msgspec.field(default_factory=dict, name="QMP")


class _Drive(msgspec.Struct, frozen=True):
    """An element of the reply to `query-blockstats`."""

    stats: dict[str, Any]
    qdev: str = ""


_decoder = msgspec.json.Decoder(_Message)

FACTS: Final = (
    *("changed_s", "ready", "resets", "_started_ns", "_running_ns", "_cause", "_ordered", "_killed", "_disk_failed"),
    *("_quit_at_s", "_kill_at_s", "_press_at_s", "_keep_way", "_unanswered", "_migrates"),
    *("stop_timeout_s", "_host_stops", "_qemu", "_query_at_s", "_queried_s", "_silent"),
    *("_has_migrated", "may_resume_itself", "_server_changes", "_yanked_s"),
    *("_attempt", "_missed_attempt", "_deferred_timeout_s"),
)
"""The mutable, serializable attributes of a `Guest`. Their names are part of the handover format."""


class GuestHandoverState(msgspec.Struct, frozen=True, kw_only=True):
    """A guest's state as handed over to the next keeper version.

    ``monitor`` and ``exit_fd`` are file descriptors, or -1 if closed. ``received`` is an incomplete QMP line. ``facts``
    holds the `FACTS` attributes; the next version ignores those that it does not know.
    """

    order: Start
    pid: int
    exit_code: int | None = None
    monitor: int = -1
    received: bytes = b""
    exit_fd: int = -1
    state: GuestState
    mentioned: GuestState
    facts: dict[str, Any]


class Guest:
    """One QEMU process. Create it with `start` or `inherit`."""

    def __init__(self, order: Start, data_dir: DataDir, monitor: LineSocket, process: ManagedProcess) -> None:
        self._order = order
        self.vm = order.vm
        self.uuid = order.uuid
        self.generation = order.generation
        self.epoch = order.epoch
        self.arrives = order.arrives
        self.segment = order.segment
        self.monitor = monitor
        self.process = process
        self.exit_fd = -1
        self.state = GuestState.STARTING
        self.mentioned = GuestState.STARTING  # the state that was logged last
        self.changed_s = 0.0  # when the keeper has seen that state first
        self.ready = False  # QMP negotiation is done
        self.resets = 0  # number of guest-initiated reboots
        self.instance = Instance(order.vm, order.uuid, order.generation)
        self.frozen = False  # its process is stopped by a signal
        self.grant_servers: tuple[str, ...] = ()
        self.should_run = False  # the agent knows no reason for a pause
        self.stop_timeout_s = 0.0  # its time to shut down if the host stops; 0: the host's
        self.isolation = Isolation.NONE
        self._linked_slots = len(_NETDEVS)  # the NIC slots whose link may be up
        self._deferred_timeout_s: float | None = None  # the time to shut down that it gets once it runs
        self._attempt = 0  # the `PowerDown.attempt` in progress
        self._missed_attempt = 0
        self._host_stops = False
        self._qemu = ""
        self._query_at_s = 0.0
        self._queried_s = 0.0  # when the unanswered status query was sent
        self._silent = False  # that query is overdue
        self._yanked_s = 0.0  # when a migration's connections were last broken
        self._held_back = False  # it was paused only because it had neither a lease nor grants
        self._migrates = False  # an outgoing migration has begun, and has not failed
        self._has_migrated = False  # an outgoing migration has ever begun
        self.may_resume_itself = False  # it has stopped, perhaps for a switchover
        self._started_ns = time.time_ns()
        self._running_ns = 0
        self._cause = ""
        self._ordered = False
        self._killed = False
        self._disk_failed = False
        self._quit_at_s: float | None = None
        self._kill_at_s: float | None = None
        self._press_at_s: float | None = None
        self._keep_way = ""
        self._server_changes = 0
        self._unanswered = ""  # the last `stop` or `cont`, until QEMU replies
        self._directory = data_dir
        self._stem = run_stem(order.vm, order.uuid, order.generation)

    @classmethod
    def start(cls, order: Start, data_dir: DataDir, lock: int, logs: LogRelay) -> Self:
        """Start QEMU, which inherits the descriptor ``lock`` but never uses it. Raises `ProcessError`."""
        ours, theirs = socket.socketpair()
        try:
            with theirs:
                process = _start_qemu(order, data_dir, theirs.fileno(), lock, logs)
        except (OSError, ProcessError) as error:
            ours.close()
            raise ProcessError(str(error)) from error
        guest = cls(order, data_dir, LineSocket(ours, max_line_bytes=_MAX_LINE_BYTES), process)
        try:
            guest.exit_fd = os.pidfd_open(process.pid)
        except OSError as error:
            process.signal(signal.SIGKILL)
            guest.monitor.close()
            raise ProcessError(f"cannot monitor {process.name}: {error.strerror}") from error
        guest._say("qmp_capabilities", {"enable": ["oob"]})
        for name in order.disconnected_nics:
            guest._say("set_link", {"name": name, "up": False}, reply_id="initial-link")
        return guest

    @classmethod
    def inherit(cls, kept: GuestHandoverState, data_dir: DataDir) -> Self:
        """Take over a guest that the previous keeper version started."""
        sock = socket.socket(socket.AF_UNIX) if kept.monitor < 0 else socket.socket(fileno=kept.monitor)
        monitor = LineSocket(sock, max_line_bytes=_MAX_LINE_BYTES, received=kept.received)
        if kept.monitor < 0:
            monitor.close()
        process = ManagedProcess(f"QEMU of {kept.order.vm}", kept.order.argv, log_path=data_dir.vms)
        process.adopt(kept.pid, kept.exit_code)
        guest = cls(kept.order, data_dir, monitor, process)
        guest.exit_fd, guest.state, guest.mentioned = kept.exit_fd, kept.state, kept.mentioned
        for name in FACTS:
            setattr(guest, name, kept.facts.get(name, getattr(guest, name)))
        return guest

    def keep(self) -> GuestHandoverState:
        """Return the state that `inherit` needs."""
        ended = self.state is GuestState.ENDED
        return GuestHandoverState(
            order=self._order,
            pid=self.process.pid,
            exit_code=self.process.returncode,
            monitor=self.monitor.fileno(),
            received=self.monitor.received,
            exit_fd=-1 if ended else self.exit_fd,
            state=self.state,
            mentioned=self.mentioned,
            facts={name: getattr(self, name) for name in FACTS},
        )

    def view(self, *, on_grants: bool = False) -> GuestView:
        """Return the guest's state for the agent."""
        return GuestView(
            vm=self.vm,
            uuid=self.uuid,
            generation=self.generation,
            state=GuestState.PAUSED if self.frozen else self.state,
            unconfirmed=(on_grants or self.frozen) and self.isolation is Isolation.NONE,
            pid=self.process.pid,
            started_ns=self._started_ns,
            running_ns=self._running_ns,
            exit_code=self.process.returncode if self.state is GuestState.ENDED else None,
            cause=self._cause,
            ordered=self._ordered,
            killed=self._killed,
            resets=self.resets,
            console_from=self._order.console_from,
            arrives=self.arrives,
            boots=self._order.boots,
            segment=self.segment,
            shutting_down=self._quit_at_s is not None and not self._killed,
            missed_shutdown=self._missed_attempt,
            stops_with_host=self._host_stops,
            isolated=self.isolation is not Isolation.NONE,
            qemu=self._qemu,
            silent_since_s=self._queried_s if self._silent else 0.0,
            interrupted_s=self.changed_s if self._is_interrupted else 0.0,
            server_changes=self._server_changes,
        )

    @property
    def _is_interrupted(self) -> bool:
        is_held_back = self._held_back and self.state is GuestState.PAUSED
        return self.frozen or is_held_back or self.state is GuestState.BLOCKED

    @property
    def log_files(self) -> set[str]:
        """The files to which its output is relayed."""
        return {str(self._directory.path / file) for file in _log_files(self._order)}

    @property
    def may_execute(self) -> bool:
        """Whether the guest runs, or can begin to without a command."""
        return self.state is GuestState.RUNNING or self.may_resume_itself

    @property
    def waits_for_grants(self) -> bool:
        """Whether the guest is stopped, and grants are enough to let it continue without asking the agent."""
        if self.isolation is not Isolation.NONE:
            return False
        stopped = self.state is GuestState.BLOCKED or (self.state is GuestState.PAUSED and self._held_back)
        is_ending = self._killed or (self._ordered and self._quit_at_s is None)
        return self.frozen or (stopped and self.should_run and not (self._migrates or is_ending or self._unanswered))

    @property
    def may_be_isolated(self) -> bool:
        """Whether the guest should shut down but is stopped, and reaches the world only through its NICs and disk."""
        return self.view().shutting_down and not (self._executes or self._migrates or self._has_host_device)

    @property
    def _has_host_device(self) -> bool:
        return any(name in word for word in self._order.argv for name in _HOST_DEVICE_IDS)

    @property
    def _executes(self) -> bool:
        return self.state is GuestState.RUNNING and not self.frozen

    def isolate(self, now_s: float, within_s: float) -> None:
        """Pause the guest and disconnect its NICs. After `run_isolated`, it has ``within_s`` to shut down."""
        self.isolation, self._attempt = Isolation.BEGUN, 0
        self._defer_shutdown(now_s, within_s)
        self._let("stop")
        for name in _NETDEVS:
            self._say("set_link", {"name": name, "up": False})

    def run_isolated(self) -> None:
        """Resume a guest that is `Isolation.DISCONNECTED`. It needs no lease."""
        assert self.isolation is Isolation.DISCONNECTED
        self.isolation = Isolation.RESUMED
        self.run()

    def run(self) -> None:
        """Resume the vCPUs."""
        self.thaw()
        self._held_back = self._migrates = False
        self._let("cont")

    def pause(self, *, for_lease: bool = False) -> None:
        """Stop the vCPUs; `GuestState.PAUSED` follows.

        A pause for the lease aborts a migration, because nothing may resume the guest until that has ended. A guest
        that has already stopped for the switchover is left alone, because the abort would resume it.
        """
        if for_lease and self._migrates and self._executes:
            self._break_migration()
        self._held_back = for_lease and (self._held_back or self._unanswered != "stop")
        self._let("stop")

    def freeze(self) -> None:
        """Stop the whole process, because QEMU has not confirmed a pause."""
        with contextlib.suppress(ProcessError):  # it has just ended
            self.process.signal(signal.SIGSTOP)
            self.frozen = True

    def thaw(self) -> None:
        """Let a frozen process continue. It then completes its pause."""
        if self.frozen:
            self.frozen = False
            with contextlib.suppress(ProcessError):  # it has just ended
                self.process.signal(signal.SIGCONT)

    def disconnect_disk(self, keep: str) -> None:
        """Break all disk connections except ``keep``, even while QEMU is blocked."""
        self._server_changes += self._keep_way not in ("", keep)
        self._keep_way = keep
        self._say("query-yank", at_once=True)

    def kill(self, *, ordered: bool) -> None:
        """Send SIGKILL. ``ordered`` marks the exit as requested."""
        self._ordered = self._ordered or ordered
        self._killed = True
        with contextlib.suppress(ProcessError):  # it has just ended
            self.process.signal(signal.SIGKILL)

    def kill_if_silent(self) -> None:
        """Treat a QEMU that still does not respond as crashed."""
        if self._silent:
            self._cause = self._cause or HUNG
            self.kill(ordered=False)

    def query_run_state(self, now_s: float) -> None:
        """Ask for QEMU's run state when that is due. At most one such query is outstanding."""
        if not self._running_ns or self.frozen or self.state is GuestState.ENDED:
            self._silent, self._query_at_s = False, now_s + QUERY_EVERY_S
        elif now_s >= self._query_at_s and self._queried_s:
            self._silent = True
            if self._has_migrated and self._yanked_s < self._queried_s < now_s - YANK_AFTER_S:
                self._yanked_s = now_s
                self._break_migration()
        elif now_s >= self._query_at_s:
            self._queried_s, self._query_at_s = now_s, now_s + QUERY_EVERY_S
            self._say("query-status")

    def power_down(self, now_s: float, within_s: float, *, attempt: int = 0, awaits_resume: bool = False) -> None:
        """Press the ACPI power button. If the guest is already shutting down, only its deadline and ``attempt`` change.

        With an ``attempt``, a guest that may have unsaved data is never powered off. Without one, QEMU quits at the
        deadline, and at once if the guest has not enabled the button, or is stopped and not one that ``awaits_resume``.
        """
        self._ordered, self._attempt = True, attempt
        if self._deferred_timeout_s is not None:
            self._defer_shutdown(now_s, within_s)
        elif self._quit_at_s is not None or self._executes:
            if self._quit_at_s is None:
                self._say("human-monitor-command", {"command-line": _POWER_BUTTON})
            self._quit_at_s = now_s + within_s
        elif self._running_ns and (attempt or (awaits_resume and not self._migrates)):
            self._defer_shutdown(now_s, within_s)
        else:
            self._quit(now_s)

    def _defer_shutdown(self, now_s: float, within_s: float) -> None:
        self._deferred_timeout_s, self._quit_at_s = within_s, now_s + (within_s if self._attempt else RESUME_WITHIN_S)

    def stop_with_host(self, now_s: float, within_s: float) -> bool:
        """Power the guest down because its host is stopping. Return False if its exit had already been requested."""
        self._attempt = 0
        if self._ordered:
            return False
        self._host_stops = True
        self.power_down(now_s, within_s, awaits_resume=True)
        return True

    def wake_at(self) -> float:
        """Return the time at which `tick` next has work."""
        times = (self._quit_at_s, self._kill_at_s, self._press_at_s, float("inf"))
        return min(at_s for at_s in times if at_s is not None)

    def tick(self, now_s: float) -> None:
        """End a shutdown whose time is over, and kill a QEMU that does not quit."""
        if self.frozen:
            self.freeze()  # in case another program has sent SIGCONT
        if self._deferred_timeout_s is not None and self._executes and self.isolation in _MAY_RUN:
            self._quit_at_s, self._deferred_timeout_s = now_s + self._deferred_timeout_s, None
            if self._press_at_s is None:
                self._say("human-monitor-command", {"command-line": _POWER_BUTTON})
        if self._kill_at_s is not None and now_s >= self._kill_at_s:
            self._kill_at_s = None
            self.kill(ordered=True)
        elif self._quit_at_s is not None and now_s >= self._quit_at_s:
            if self._attempt:
                self._give_up_shutdown()
            else:
                self._quit(now_s)
        elif self._press_at_s is not None and now_s >= self._press_at_s:
            self._press_power_button(now_s)

    def hear(self, now_s: float) -> None:
        """Process pending QMP messages. Raises `Disconnected` when the monitor closes."""
        for line in self.monitor.receive():
            try:
                message = _decoder.decode(line)
            except msgspec.MsgspecError:
                continue  # one guest's bad output must not affect the others
            if message.event:
                self._on_event(message.event, message.data)
            elif message.greeting:
                with contextlib.suppress(KeyError, TypeError):
                    self._qemu = "{major}.{minor}.{micro}".format_map(message.greeting["version"]["qemu"])[:20]
            elif message.id == "qmp_capabilities":
                self.ready = True
            elif message.id == self._unanswered:
                self._unanswered = ""
                if self.may_resume_itself or (message.id == "cont" and message.error):
                    self._say("query-status")
            elif message.id == "query-status":
                self._queried_s, self._silent = 0.0, False
                self._on_run_state(message.value)
            elif message.id == "set_link" and (not message.error or message.error.get("class") == "DeviceNotFound"):
                self._linked_slots -= 1
                self.isolation = self.isolation if self._linked_slots else Isolation.DISCONNECTED
            elif message.id == "query-yank":
                old = nbd_connection.stale_connections(message.value or (), self._keep_way)
                self._say("yank", {"instances": old}, at_once=True)
            elif message.id == "human-monitor-command" and self._quit_at_s is not None:
                self._on_power_button(now_s, str(message.value))
            elif message.id == "query-blockstats" and self._quit_at_s is not None:
                self._on_disk_statistics(now_s, message.value)

    def ended(self) -> None:
        """Reap the exited process and remove its sockets and seed disk."""
        self.process.wait(1.0)
        self.state, self.frozen = GuestState.ENDED, False
        self._quit_at_s = self._kill_at_s = self._press_at_s = self._deferred_timeout_s = None
        os.close(self.exit_fd)
        self._remove("qmp", "ctl", "tty", "nic", "vnc", "seed")

    def forget(self) -> None:
        """Remove the process's log file."""
        self._remove("log")

    def _remove(self, *kinds: str) -> None:
        for kind in kinds:
            self._directory.worker.submit((self._directory.vms / f"{self._stem}.{kind}").unlink)

    def _on_event(self, event: str, data: dict[str, Any]) -> None:
        if event == "RESUME":
            self.state = GuestState.RUNNING
            self._running_ns = self._running_ns or time.time_ns()
            self._disk_failed = self.may_resume_itself = False
        elif event == "STOP" and self._running_ns:
            self.state = GuestState.BLOCKED if self._disk_failed else GuestState.PAUSED
            self.may_resume_itself = self._has_migrated
        elif event == "BLOCK_IO_ERROR":
            self._disk_failed = self._disk_failed or data.get("action") == "stop"
        elif event == "MIGRATION" and self._running_ns:
            self._migrates = data.get("status") not in ("failed", "cancelled")
            self._has_migrated = True
            if data.get("status") == "completed":
                self._trust_pause()
        elif event == "SUSPEND":  # Nothing else would wake a guest that has suspended itself to RAM.
            self._say("system_wakeup")
            if self._unanswered == "stop":  # QEMU ignores a pause while the guest sleeps.
                self._say("stop")
        elif event == "SHUTDOWN":
            self._cause = str(data.get("reason", ""))
        elif event == "RESET" and data.get("guest"):
            self.resets += 1

    def _on_run_state(self, reply: object) -> None:
        """Follow QEMU's run state. A guest that is stopped permanently, as after a KVM internal error, has crashed."""
        if not isinstance(reply, dict):
            return
        if reply.get("status") not in ("finish-migrate", "running"):  # A STOP event can overtake a reply.
            self._trust_pause()
        if reply.get("status") in DEAD_STATES and self._cause != "guest-shutdown":
            self._cause = reply["status"]
            self.kill(ordered=False)

    def _trust_pause(self) -> None:
        """Note that the guest stays stopped, unless it has already been told to continue."""
        self.may_resume_itself &= self._unanswered == "cont"

    def _on_power_button(self, now_s: float, said: str) -> None:
        value = _PORT_VALUE.search(said)
        if value is not None and int(value[1], 16) & _POWER_BUTTON_ENABLED:
            self._press_power_button(now_s)
        elif self._attempt:
            self._say("query-blockstats")
        else:
            self._quit(now_s)

    def _on_disk_statistics(self, now_s: float, drives: object) -> None:
        """Power off a guest that has no power button and has written nothing, such as a firmware without a disk."""
        if self._attempt and (self._has_host_device or _may_have_written(drives)):
            self._press_power_button(now_s)  # It may enable the button later.
        else:
            self._quit(now_s)

    def _give_up_shutdown(self) -> None:
        """Treat the guest as if it had never been asked to shut down."""
        self._quit_at_s = self._press_at_s = self._deferred_timeout_s = None
        self._missed_attempt, self._attempt, self._ordered = self._attempt, 0, self._killed

    def _press_power_button(self, now_s: float) -> None:
        self._press_at_s = now_s + PRESS_EVERY_S
        if self._executes:  # Commands must not pile up in a stalled QEMU.
            self._say("system_powerdown")

    def _quit(self, now_s: float) -> None:
        self._quit_at_s = self._press_at_s = self._deferred_timeout_s = None
        self._kill_at_s = now_s + QUIT_WITHIN_S
        self._say("quit")

    def _break_migration(self) -> None:
        self._say("yank", {"instances": [{"type": "migration"}]}, at_once=True)

    def _let(self, command: str) -> None:
        """Send `stop` or `cont` unless it is already pending: QEMU stops reading when eight commands are queued."""
        if command != self._unanswered:
            self._unanswered = command
            self._say(command)

    def _say(
        self, command: str, arguments: Mapping[str, object] | None = None, *, at_once: bool = False, reply_id: str = ""
    ) -> None:
        """Send a QMP command. ``at_once`` sends it out of band, which only a few commands support."""
        order = {"exec-oob" if at_once else "execute": command, "arguments": arguments or {}, "id": reply_id or command}
        try:
            self.monitor.send(msgspec.json.encode(order) + b"\n")
        except Disconnected:
            pass  # its exit is handled separately; a QEMU without a monitor is killed when it must stop


def _may_have_written(drives: object) -> bool:
    """Return False if the reply to `query-blockstats` shows no write, apart from those to the firmware's variables."""
    try:
        return any(
            it.stats["wr_operations"] for it in msgspec.convert(drives, list[_Drive]) if "system.flash" not in it.qdev
        )
    except (msgspec.ValidationError, KeyError):
        return True


def _log_files(order: Start) -> tuple[str, str]:
    """Return QEMU's log and the console log, relative to the data directory."""
    return (
        f"vms/{run_stem(order.vm, order.uuid, order.generation)}.log",
        f"vms/{file_stem(order.vm, order.uuid)}.console",
    )


def _start_qemu(order: Start, data_dir: DataDir, monitor: int, lock: int, logs: LogRelay) -> ManagedProcess:
    """Start QEMU with pipes in place of its log files. The agent names the file, which suits an older keeper too."""
    output_file, console_file = _log_files(order)
    with logs.pipe_to(data_dir.path / output_file) as output, logs.pipe_to(data_dir.path / console_file) as console:
        argv = [word.replace(f",logfile={console_file},", ",logfile=/dev/fdset/1,") for word in order.argv]
        argv += ["-chardev", f"socket,id=keeper,fd={monitor}", "-mon", "chardev=keeper,mode=control"]
        process = ManagedProcess(
            f"QEMU of {order.vm}",
            [*argv, "-add-fd", f"fd={console},set=1"],
            log_path=Path(f"/proc/self/fd/{output}"),
            env={**os.environ, **order.environment},
            cwd=data_dir.path,
            pass_fds=(monitor, lock, console),
        )
        process.start()
    return process

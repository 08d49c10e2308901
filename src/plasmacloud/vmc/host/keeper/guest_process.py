"""One QEMU process, as its keeper sees it: a child, and one end of a socket pair that is its QMP monitor.

The monitor needs no file, is there before QEMU is, and nobody else can take it. QMP is documented at
https://www.qemu.org/docs/master/interop/qmp-spec.html. Orders go out at once; what they bring about is learned from
QEMU's events. After `stop` the event STOP says that no processor runs any more; the answer itself may take as long as
the disk does, when the way to it is interrupted. Until then QEMU takes no other order, and no new connection to any of
its monitors, except for what it does "out of band", on a monitor that is open already: this one (`Guest.hang_up`).
"""

import contextlib
import os
import re
import signal
import socket
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, Self

import msgspec

from plasmacloud.base.process import ManagedProcess, ProcessError
from plasmacloud.vmc.host.data_dir import DataDir, run_stem
from plasmacloud.vmc.host.keeper.line_socket import Disconnected, LineSocket
from plasmacloud.vmc.host.keeper.priority import make_ordinary
from plasmacloud.vmc.host.protocol import GuestState, GuestView, Start
from plasmacloud.vmc.host.qemu import nbd_connection

QUIT_WITHIN_S = 2.0
"""QEMU writes out what it has and ends; one whose disk cannot be reached would wait for it."""

PRESS_EVERY_S = 5.0
"""A guest that is still booting forgets that its power button was pressed. One that shuts down takes no notice."""

_MAX_LINE_BYTES = 1 << 20
_POWER_BUTTON = "i/h 0x602"
"""Reads the enable register of ACPI's fixed events (ACPI 6.5, 4.8.4.1.2), which the firmware puts at this port."""
_POWER_BUTTON_ENABLED = 1 << 8
_PORT_VALUE = re.compile(r"= 0x([0-9a-f]+)")


class _Message(msgspec.Struct, frozen=True):
    """What of QEMU's lines matters here."""

    event: str = ""
    data: dict[str, Any] = {}
    id: str = ""
    value: Any = msgspec.field(default=None, name="return")


_decoder = msgspec.json.Decoder(_Message)

FACTS: Final = (
    *("changed_s", "ready", "resets", "_started_ns", "_running_ns", "_cause", "_ordered", "_killed", "_disk_failed"),
    *("_quit_at_s", "_kill_at_s", "_press_at_s", "_keep_way", "_unanswered"),
)
"""Attributes of a `Guest` that change, and are plain."""


class KeptGuest(msgspec.Struct, frozen=True, kw_only=True):
    """What the next program of the keeper's process needs to know of a guest.

    ``monitor``, ``exit_fd``: numbers of descriptors; -1: it has none any more. ``received``: the beginning of a line.
    ``facts``: what has happened to it, see `Guest`; what the next program does not know is left out.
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
    """From `start` or `inherit`."""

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
        self.ready = False  # QEMU takes orders
        self.resets = 0  # how often the guest has started anew by itself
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
        self._unanswered = ""  # `stop` or `cont`, whichever was said last
        self._directory: Path = data_dir.vms
        self._stem = run_stem(order.vm, order.uuid, order.generation)

    @classmethod
    def start(cls, order: Start, data_dir: DataDir, lock: int) -> Self:
        """Start QEMU. ``lock``: a descriptor that it inherits and never uses. Raises `ProcessError`."""
        ours, theirs = socket.socketpair()
        with theirs:
            monitor = f"socket,id=keeper,fd={theirs.fileno()}"
            process = ManagedProcess(
                f"QEMU of {order.vm}",
                [*order.argv, "-chardev", monitor, "-mon", "chardev=keeper,mode=control"],
                log_path=data_dir.vms / f"{run_stem(order.vm, order.uuid, order.generation)}.log",
                env={**os.environ, **order.environment},
                cwd=data_dir.path,
                pass_fds=(theirs.fileno(), lock),
            )
            try:
                process.start()
            except ProcessError:
                ours.close()
                raise
        make_ordinary(process.pid)
        guest = cls(order, data_dir, LineSocket(ours, max_line_bytes=_MAX_LINE_BYTES), process)
        try:
            guest.exit_fd = os.pidfd_open(process.pid)
        except OSError as error:
            process.signal(signal.SIGKILL)
            guest.monitor.close()
            raise ProcessError(f"cannot look after {process.name}: {error.strerror}") from error
        guest._say("qmp_capabilities", {"enable": ["oob"]})
        return guest

    @classmethod
    def inherit(cls, kept: KeptGuest, data_dir: DataDir) -> Self:
        """One that an earlier program of this process has started."""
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

    def keep(self) -> KeptGuest:
        """For `inherit`."""
        ended = self.state is GuestState.ENDED
        return KeptGuest(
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

    def view(self) -> GuestView:
        """For the agent."""
        return GuestView(
            vm=self.vm,
            uuid=self.uuid,
            generation=self.generation,
            state=self.state,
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
            segment=self.segment,
        )

    def run(self) -> None:
        """Let the processors run."""
        self._let("cont")

    def pause(self) -> None:
        """Stop them; `GuestState.PAUSED` follows."""
        self._let("stop")

    def hang_up(self, keep: str) -> None:
        """Break off all ways to its disk but this one, whatever QEMU is waiting for."""
        self._keep_way = keep
        self._say("query-yank", at_once=True)

    def kill(self, *, ordered: bool) -> None:
        """SIGKILL. ``ordered``: it was to end."""
        self._ordered = self._ordered or ordered
        self._killed = True
        with contextlib.suppress(ProcessError):  # it has just ended
            self.process.signal(signal.SIGKILL)

    def power_down(self, now_s: float, within_s: float) -> None:
        """Press the power button where the guest listens to it, else quit at once."""
        self._ordered = True
        if self.state is GuestState.RUNNING:
            self._quit_at_s = now_s + within_s
            self._say("human-monitor-command", {"command-line": _POWER_BUTTON})
        else:
            self._quit(now_s)

    def wake_at(self) -> float:
        """When `tick` has something to do."""
        times = (self._quit_at_s, self._kill_at_s, self._press_at_s, float("inf"))
        return min(at_s for at_s in times if at_s is not None)

    def tick(self, now_s: float) -> None:
        """End a guest whose time to power down is over, and kill a QEMU that does not quit."""
        if self._kill_at_s is not None and now_s >= self._kill_at_s:
            self._kill_at_s = None
            self.kill(ordered=True)
        elif self._quit_at_s is not None and (now_s >= self._quit_at_s or self.state is not GuestState.RUNNING):
            self._quit(now_s)  # its time is over, or it stands still and can do nothing about it
        elif self._press_at_s is not None and now_s >= self._press_at_s:
            self._press_power_button(now_s)

    def hear(self, now_s: float) -> None:
        """Take what QEMU has said. Raises `Disconnected` when it will say no more."""
        for line in self.monitor.receive():
            try:
                message = _decoder.decode(line)
            except msgspec.MsgspecError:
                continue  # whatever is wrong with it, the others must not suffer
            if message.event:
                self._on_event(message.event, message.data)
            elif message.id == "qmp_capabilities":
                self.ready = True
            elif message.id == self._unanswered:
                self._unanswered = ""
            elif message.id == "query-yank":
                old = nbd_connection.broken_off(message.value or (), self._keep_way)
                self._say("yank", {"instances": old}, at_once=True)
            elif message.id == "human-monitor-command":
                self._on_power_button(now_s, str(message.value))

    def ended(self) -> None:
        """The process is gone: take its exit code, and remove what belonged to it."""
        self.process.wait(1.0)
        self.state = GuestState.ENDED
        self._quit_at_s = self._kill_at_s = self._press_at_s = None
        os.close(self.exit_fd)
        self._remove("qmp", "ctl", "tty", "nic", "vnc", "seed")

    def forget(self) -> None:
        """Remove what it left."""
        self._remove("log")

    def _remove(self, *kinds: str) -> None:
        for kind in kinds:
            with contextlib.suppress(OSError):
                (self._directory / f"{self._stem}.{kind}").unlink()

    def _on_event(self, event: str, data: dict[str, Any]) -> None:
        if event == "RESUME":
            self.state = GuestState.RUNNING
            self._running_ns = self._running_ns or time.time_ns()
            self._disk_failed = False
        elif event == "STOP" and self._running_ns:
            self.state = GuestState.BLOCKED if self._disk_failed else GuestState.PAUSED
        elif event == "BLOCK_IO_ERROR":
            self._disk_failed = self._disk_failed or data.get("action") == "stop"
        elif event == "SHUTDOWN":
            self._cause = str(data.get("reason", ""))
        elif event == "RESET" and data.get("guest"):
            self.resets += 1

    def _on_power_button(self, now_s: float, said: str) -> None:
        value = _PORT_VALUE.search(said)
        if value is not None and int(value[1], 16) & _POWER_BUTTON_ENABLED:
            self._press_power_button(now_s)
        else:
            self._quit(now_s)

    def _press_power_button(self, now_s: float) -> None:
        self._press_at_s = now_s + PRESS_EVERY_S
        self._say("system_powerdown")

    def _quit(self, now_s: float) -> None:
        self._quit_at_s = self._press_at_s = None
        self._kill_at_s = now_s + QUIT_WITHIN_S
        self._say("quit")

    def _let(self, command: str) -> None:
        """Not twice in a row while QEMU is busy: it listens to nobody any more when eight orders wait."""
        if command != self._unanswered:
            self._unanswered = command
            self._say(command)

    def _say(self, command: str, arguments: Mapping[str, object] | None = None, *, at_once: bool = False) -> None:
        """``at_once``: also while QEMU is busy with another command. Few commands can do that."""
        order = {"exec-oob" if at_once else "execute": command, "arguments": arguments or {}, "id": command}
        try:
            self.monitor.send(msgspec.json.encode(order) + b"\n")
        except Disconnected:
            pass  # its exit tells the rest; one that lives on without a monitor is killed when it has to stop

"""``plasma vm console``: attach this terminal to a VM's serial port, on whichever host it runs."""

import asyncio
import contextlib
import os
import sys
import termios
import threading
import tty
from collections.abc import Iterator
from typing import TYPE_CHECKING

import click
from websockets.exceptions import ConnectionClosed

from plasmacloud.base.waiting import wait_for_event
from plasmacloud.cli.common import completion
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import raw, safe
from plasmacloud.cli.common.settings import Size
from plasmacloud.client import ClientError
from plasmacloud.vmc.service.console_location import NoConsole, VmLocation

if TYPE_CHECKING:
    from websockets.asyncio.client import ClientConnection

    from plasmacloud.cli.common.cloud.interface import Cloud

ESCAPE = b"\x1d"  # Ctrl-]
_AGAIN_AFTER_S = 0.3


@click.command(
    short_help="Connect to a VM's serial console.",
    epilog=examples(
        "plasma vm console web",
        "plasma vm console web --log | tail          # print the saved output and exit",
        "echo reboot | plasma vm console web         # until Ctrl-C",
    ),
)
@click.argument("name", shell_complete=completion.vms)
@option("--log", "only_log", is_flag=True, help="Print the saved console output and exit.")
@option("--last", type=Size(), default="4KiB", help="Saved output to replay first; ignored with --log.")
@project_command("name")
def console(settings: CloudSettings, name: str, only_log: bool, last: int) -> None:
    """Connect to a VM's serial console. Press Ctrl-] to exit.

    The connection follows the VM when it moves to another host, and ends when the VM stops.
    """
    settings.run(lambda cloud: _Session(cloud, name, only_log, last).run())


class _Session:
    """A console session that follows its VM from host to host."""

    def __init__(self, cloud: "Cloud", name: str, only_log: bool, last: int) -> None:
        self._cloud = cloud
        self._name = name
        self._only_log = only_log
        self._last = 0 if only_log else last
        self._typed: asyncio.Queue[bytes] = asyncio.Queue()
        self._leave = asyncio.Event()
        self._seen: dict[str, int] = {}  # by host: how much of its log was shown
        self._raw = sys.stdin.isatty() and not only_log

    async def run(self) -> None:
        """Run until the user exits or the VM stops. Raises `NoConsole`."""
        with _raw_terminal() if self._raw else contextlib.nullcontext():
            if not self._only_log:
                loop = asyncio.get_running_loop()
                threading.Thread(target=self._read_keys, args=(loop,), daemon=True).start()
            if self._only_log:
                await self._show(await self._find())
                return
            host = ""
            while not self._leave.is_set():
                place = await self._find_again(host)
                if place.address and place.host != host:
                    self._say(f"{self._name} now runs on {safe(place.host)}" if host else self._welcome(place))
                    host = place.host
                if place.address:
                    await self._show(place)
                elif not place.over:
                    self._say(f"{self._name} is not running on any host; waiting")
                    while not (place := await self._find_again(host)).address and not place.over:
                        await self._pause()
                    continue
                if place.over:
                    self._say(f"{self._name} {place.over}")
                    return
                await self._pause()

    async def _pause(self) -> None:
        await wait_for_event(self._leave, _AGAIN_AFTER_S)

    async def _find_again(self, before: str) -> VmLocation:
        """Locate the VM. After the first connection, retry while the store is unavailable."""
        while True:
            try:
                return await self._find()
            except ClientError:
                if not before or self._leave.is_set():
                    raise
                await self._pause()

    async def _find(self) -> VmLocation:
        return await self._cloud.locate(self._name, last=self._only_log)

    async def _show(self, place: VmLocation) -> None:
        """Relay one connection until it closes, the VM moves, or the user exits."""
        if not place.address:
            raise NoConsole(f"{self._name} has not run yet")
        seen = self._seen.get(place.host)
        query = f"from={seen}" if seen is not None else "run=1" if self._seen else f"last={self._last}"
        once = "&once=1" if self._only_log else ""
        try:
            async with await self._cloud.open_socket(
                self._name, place, f"console?{query}{once}&host={place.host}"
            ) as console:
                work = (
                    self._print(console, place.host),
                    self._send(console),
                    self._leave.wait(),
                    self._until_moved(place),
                )
                tasks = [asyncio.create_task(part) for part in work]
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in tasks:
                    task.cancel()
                for problem in await asyncio.gather(*tasks, return_exceptions=True):
                    if isinstance(problem, BrokenPipeError):  # standard output was closed
                        raise problem
                    if self._only_log and isinstance(problem, ConnectionClosed):
                        raise NoConsole(f"the console log of {self._name} is incomplete: the connection broke")
        except (NoConsole, ClientError):
            if self._only_log:
                raise

    async def _print(self, console: "ClientConnection", host: str) -> None:
        assert console.response is not None
        host = console.response.headers.get("console-host", host)
        self._seen[host] = int(console.response.headers["console-position"])
        async for data in console:
            raw(data.encode() if isinstance(data, str) else data)
            self._seen[host] += len(data)

    async def _send(self, console: "ClientConnection") -> None:
        while True:
            await console.send(await self._typed.get())

    async def _until_moved(self, place: VmLocation) -> None:
        """Poll until the VM is on another host, because a host that loses power does not close its connections."""
        now = place
        while now.host in ("", place.host):
            await asyncio.sleep(1.0)
            with contextlib.suppress(ClientError):
                now = await self._find()

    def _read_keys(self, loop: asyncio.AbstractEventLoop) -> None:
        """Read standard input. Runs in a thread, because the event loop cannot poll every kind of file."""
        with contextlib.suppress(RuntimeError, OSError):  # the loop has ended
            while data := os.read(sys.stdin.fileno(), 4096):
                before, escape, _ = data.partition(ESCAPE) if self._raw else (data, b"", b"")
                if before:
                    loop.call_soon_threadsafe(self._typed.put_nowait, before)
                if escape:
                    loop.call_soon_threadsafe(self._leave.set)
                    return

    def _welcome(self, place: VmLocation) -> str:
        return f"{self._name} on {safe(place.host)}" + ("; press Ctrl-] to exit" if self._raw else "")

    def _say(self, text: str) -> None:
        """Print a notice on its own line, in raw or cooked terminal mode."""
        click.echo(f"\r\n[{text}]\r\n" if self._raw else f"[{text}]\n", nl=False, err=True)


@contextlib.contextmanager
def _raw_terminal() -> Iterator[None]:
    """Put the terminal in raw mode, so that every key reaches the guest unchanged."""
    before = termios.tcgetattr(sys.stdin)
    try:
        tty.setraw(sys.stdin)
        yield
    finally:
        termios.tcsetattr(sys.stdin, termios.TCSADRAIN, before)

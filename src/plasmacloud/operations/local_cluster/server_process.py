"""An auxiliary server of `plasma up`, such as the console. It runs directly on this machine, where users reach it."""

import asyncio
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from plasmacloud.base.process import ManagedProcess
from plasmacloud.base.restart_policy import Ending, Restarts, describe_ending
from plasmacloud.operations.local_cluster.reporter import Reporter

_READY_S: Final = 90.0
_LOOK_S: Final = 0.1


class ServerProcess:
    """A supervised `plasma NAME serve` process.

    ``address`` is its ``host:port``, and ``store`` holds the flags for connecting to the store. Times are event loop
    times.
    """

    def __init__(
        self,
        name: str,
        address: str,
        store: Sequence[str],
        logs: Path,
        reporter: Reporter,
        *,
        flags: Sequence[str] = (),
        label: str = "",
    ) -> None:
        self.service, label = name, label or name
        self.url = f"http://{address}"
        self._address = address
        self._reporter = reporter
        argv = [sys.executable, "-m", "plasmacloud", *store, name, "serve", "--listen", address, *flags]
        self._process = ManagedProcess(label, argv, log_path=logs / f"{label}.log")
        self._restarts = Restarts()
        self._started_at: float | None = None  # None: not started, or given up
        self._restart_at = 0.0

    async def start(self) -> None:
        """Start the server and wait until it listens. A failure is reported but not raised."""
        loop = asyncio.get_running_loop()
        self._process.start()
        self._started_at = loop.time()
        deadline = self._started_at + _READY_S
        host, _, port = self._address.rpartition(":")
        while loop.time() < deadline and self._process.running:
            try:
                _, writer = await asyncio.open_connection(host, int(port))
            except OSError:
                await asyncio.sleep(_LOOK_S)
            else:
                writer.close()
                return
        self._reporter.say(f"{self._process.name} does not answer; see {self._process.log_path}", color="yellow")

    def watch(self, now: float) -> None:
        """Restart the server if it has exited."""
        if self._started_at is None or self._process.running:
            return
        if not self._restart_at:
            code = self._process.returncode
            assert code is not None, "the process has exited"
            ending, wait_s = self._restarts.ended(code, now - self._started_at)
            if ending is Ending.GIVE_UP:
                self._started_at = None
                self._reporter.say(
                    f"{self._process.name} {describe_ending(code)}; see {self._process.log_path}", color="red"
                )
                return
            self._restart_at = now + wait_s
        elif now >= self._restart_at:
            self._process.start()
            self._started_at, self._restart_at = now, 0.0

    async def stop(self, grace_s: float) -> None:
        """Stop the server. Safe to call if it was never started."""
        self._started_at = None
        await self._process.stop_async(grace_s)

"""Supervision of the agent by the keeper: it is restarted when it exits, and killed when it hangs."""

import contextlib
import signal

from plasmacloud.base.process import ManagedProcess, ProcessError
from plasmacloud.vmc.host.keeper.priority import rank_as_agent

FIRST_WAIT_S = 0.1
MAX_WAIT_S = 10.0
STEADY_S = 30.0
"""An agent that ran this long is restarted with the shortest delay."""
SILENT_S = 20.0
"""The agent is killed after this much silence; a healthy one pings the keeper about every second."""


class Restarts:
    """Exponential restart backoff, which is reset by a stable run."""

    def __init__(self) -> None:
        self._wait_s = FIRST_WAIT_S

    def after(self, ran_s: float) -> float:
        """Return the restart delay in seconds for a process that exited after ``ran_s`` seconds."""
        if ran_s >= STEADY_S:
            self._wait_s = FIRST_WAIT_S
        wait_s, self._wait_s = self._wait_s, min(MAX_WAIT_S, self._wait_s * 2)
        return wait_s


class AgentProcess:
    """Keeps one agent running. ``tick`` is called whenever the keeper wakes up; times in seconds."""

    def __init__(self, process: ManagedProcess, now_s: float) -> None:
        self._process = process
        self._restarts = Restarts()
        self._start_at_s = None if process.running else now_s
        self._started_s = now_s
        self._heard_s = now_s

    def heard(self, now_s: float) -> None:
        """Record that the agent has sent a request."""
        self._heard_s = now_s

    def _start(self, now_s: float) -> str:
        self._start_at_s = None
        self._started_s = self._heard_s = now_s
        try:
            self._process.start()
        except ProcessError as error:
            return f"{error}; {self._again(now_s)}"
        rank_as_agent(self._process.pid)
        return ""

    def _again(self, now_s: float) -> str:
        wait_s = self._restarts.after(now_s - self._started_s)
        self._start_at_s = now_s + wait_s
        return f"restarting it in {wait_s:g} s"

    def tick(self, now_s: float, gap_s: float) -> str:
        """Start or kill the agent as needed, and return a log message or "".

        ``gap_s`` is how long the keeper itself was not running, which does not count as silence of the agent.
        """
        if gap_s > 1.0:
            self._heard_s = max(self._heard_s, now_s - 1.0)
        if self._start_at_s is not None:
            return self._start(now_s) if now_s >= self._start_at_s else ""
        if not self._process.running:
            if self._process.returncode == -signal.SIGKILL and self._heard_s > self._started_s:
                self._restarts = Restarts()  # it worked, and was killed: that is no crash loop
            return f"the agent ended with status {self._process.returncode}; {self._again(now_s)}"
        if now_s - self._heard_s > SILENT_S:
            self._heard_s = now_s
            with contextlib.suppress(ProcessError):  # it has just ended
                self._process.signal(signal.SIGKILL)
            return f"the agent was killed: it was unresponsive for {SILENT_S:g} s"
        return ""

"""The faults of a machine's processes, with their proofs. The VM suites and the cluster storm both inject these."""

import signal
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from plasmacloud.base.process_info import all_stopped, thread_states
from plasmacloud.base.process_tree import send
from plasmacloud.base.waiting import wait_until

POOL, STORE, KEEPER, AGENT, GUEST = " pool serve", " chainfire serve", " host run", " host agent", "guest="
"""The words by which processes are found in a machine's command lines."""
_WITHIN_S: Final = 10.0
_POLL_S: Final = 0.005


class Proof(NamedTuple):
    """Whether a fault took effect, and what shows that."""

    landed: bool
    text: str


async def kill(pids: Collection[int], within_s: float = _WITHIN_S) -> Proof:
    """Send SIGKILL to processes, and wait until all have exited."""
    return await _signal(signal.SIGKILL, pids, lambda states: set(states) <= set("ZX"), "exited", within_s)


async def freeze(pids: Collection[int], within_s: float = _WITHIN_S) -> Proof:
    """Send SIGSTOP to processes, and wait until all their threads have stopped."""
    return await _signal(signal.SIGSTOP, pids, all_stopped, "stopped", within_s)


def thaw(pids: Collection[int]) -> None:
    send(signal.SIGCONT, pids)


async def _signal(
    number: signal.Signals, pids: Collection[int], has_reacted: Callable[[str], bool], how: str, within_s: float
) -> Proof:
    async def all_have_reacted() -> bool:
        return all(has_reacted(thread_states(pid)) for pid in pids)

    send(number, pids)
    landed = bool(pids) and await wait_until(all_have_reacted, within_s, _POLL_S)
    listed = ", ".join(map(str, pids)) or "no process"
    return Proof(landed, f"{number.name} was sent to {listed}; /proc: {'all' if landed else 'not all'} have {how}")

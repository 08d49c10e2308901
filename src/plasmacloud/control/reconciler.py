"""The interface between a controller's decisions and the loop that runs it.

A controller reads part of the store and returns the writes to make. It does no I/O: records go in, writes come out, and
time is an argument. The surrounding `loop` wins the controller's election, keeps the records up to date with a watch,
and makes each write in a transaction that succeeds only during that leadership. The same controller therefore runs in
production, in tests and in the simulator.
"""

from collections.abc import Mapping
from typing import Protocol

import msgspec

from plasmacloud.client.ops import Txn
from plasmacloud.client.types import KeyValue

View = Mapping[str, KeyValue]
"""The records under the controller's prefixes at one revision, sorted by key."""


class Write(msgspec.Struct, frozen=True):
    """A transaction to commit, with a description (``why``) for the log.

    Its comparisons state the preconditions of the decision, usually the `mod_revision` of the records it changes. If
    one fails, nothing is written and the controller is called again.
    """

    txn: Txn
    why: str


class Decision(msgspec.Struct, frozen=True):
    """The writes to make now. With ``again_in_s``, the controller is called again then even if nothing changes."""

    writes: tuple[Write, ...] = ()
    again_in_s: float | None = None


class Reconciler(Protocol):
    """A controller. It is called when a leadership begins, after each change of the view, and at the time it asked for.

    It must converge: once its writes are applied and nothing else has changed, it must return no more writes.
    """

    def decide(self, view: View, now_s: float) -> Decision:
        """Return the changes to make. ``now_s`` is monotonic time in seconds."""

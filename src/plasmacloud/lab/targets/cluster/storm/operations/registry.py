"""The table of operations."""

from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import Storm

Perform = Callable[[Storm, Step], Awaitable[None]]


class Operation(NamedTuple):
    """Something that an operator does, and the routes that it covers. A ``slow`` one is drawn at most once a round."""

    perform: Perform
    routes: tuple[str, ...]
    slow: bool
    staged: bool = False
    """Whether it prepares in a healed cluster, and then starts its faults itself with `Storm.release_faults`."""


OPERATIONS: Final[dict[str, Operation]] = {}


def operation(*routes: str, slow: bool = False, staged: bool = False) -> Callable[[Perform], Perform]:
    """Register a function as the operation of its name. The step's VM exists when the function is called."""

    def register(perform: Perform) -> Perform:
        OPERATIONS[perform.__name__.replace("_", "-")] = Operation(perform, routes, slow, staged)
        return perform

    return register

"""The interface of every fault in the lab: a name, an injection that records proof, and an undo step.

A good result means nothing without proof that the fault took effect. The verdict is then INCONCLUSIVE, never PASS.
"""

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Generic, TypeVar

RigT = TypeVar("RigT")


class Fault(ABC, Generic[RigT]):
    """A fault that can be injected into the cluster of a rig, and undone.

    Its `FaultProof` is recorded by `inject`, or at its end if the proof is the traffic that it has stopped.
    """

    name: str
    cuts_power = False
    """Whether the fault cuts power, in which case unsynced writes must be tracked from the start."""

    @abstractmethod
    async def inject(self, rig: RigT) -> int:
        """Apply the fault, record `FaultInjected`, and return the monotonic time of the injection in ns."""

    @abstractmethod
    async def undo(self, rig: RigT) -> None:
        """Remove the fault. Do nothing if it has already ended by itself."""

    @asynccontextmanager
    async def active(self, rig: RigT) -> AsyncIterator[int]:
        """Keep the fault up during a block. An exception ends the scenario, so the fault is then not undone."""
        yield await self.inject(rig)
        await self.undo(rig)

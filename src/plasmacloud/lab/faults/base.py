"""The base class of faults: a name, an injection that records proof, and an undo step.

A good result means nothing without proof that the fault took effect. The verdict is then INCONCLUSIVE, never PASS.
"""

from abc import ABC, abstractmethod

from plasmacloud.lab.engine.rig import Rig


class Fault(ABC):
    """A fault that can be injected into a cluster and undone."""

    name: str

    @abstractmethod
    async def inject(self, rig: Rig) -> int:
        """Apply the fault; records FaultInjected and FaultProof. Returns the monotonic time of the injection in ns."""

    @abstractmethod
    async def undo(self, rig: Rig) -> None:
        """Remove the fault. Do nothing if it has already ended by itself."""

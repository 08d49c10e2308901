"""What the machines of a cluster keep in the store.

::

    /plasmacloud/cluster/v1/machines/NAME  `MachineRecord`  who let the machine in; stays until it leaves
    /plasmacloud/cluster/v1/alive/NAME     `MachineStatus`  the machine, under its lease: no key, it is silent
    /plasmacloud/cluster/v1/tokens/HASH    `TokenRecord`    `plasma cluster token`, under a lease as long as it is good
    /plasmacloud/cluster/v1/drills/TIME    `DrillRecord`    `plasma lab drill`
    /plasmacloud/cluster/v1/rejected/NAME  `RejectedRelease`  `plasma upgrade`, until the release has worked on trial

Values are JSON. A reader ignores fields that it does not know. Times are wall-clock nanoseconds, for people.
"""

from typing import TypeVar

import msgspec

from plasmacloud.cluster.supervisor.machine_state import RoleReport

PREFIX = "/plasmacloud/cluster/v1/"
MACHINES = PREFIX + "machines/"
ALIVE = PREFIX + "alive/"
TOKENS = PREFIX + "tokens/"
DRILLS = PREFIX + "drills/"
REJECTED = PREFIX + "rejected/"
MAINTENANCE = PREFIX + "maintenance"
"""The lock of whoever takes a machine down on purpose."""


class MachineRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A machine that may be one of the cluster."""

    name: str
    address: str
    """Where the others reach it, without a port."""
    key: str
    """`base.pki.Requested.key`: another machine of this name has another one."""
    roles: tuple[str, ...]
    """That it was let in for."""
    since_ns: int = 0


class MachineStatus(msgspec.Struct, frozen=True, kw_only=True):
    """What a machine says of itself."""

    name: str
    program: str
    """Its release of plasmacloud."""
    url: str
    """Of its API."""
    admits: bool = False
    """It has the authority's key, so other machines may ask it to let them in."""
    certificate_until_ns: int = 0
    """0: it has none."""
    roles: tuple[RoleReport, ...] = ()


class TokenRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A token that was made. ``name``, ``key``: of the machine that has used it; only that one may use it again."""

    name: str = ""
    key: str = ""


class DrilledVm(msgspec.Struct, frozen=True, kw_only=True):
    """A VM that runs again. ``took_ns``: since the kill. ``closed``: old ways to its disk, the proof of its fence."""

    name: str
    host: str
    generation: int
    took_ns: int
    closed: tuple[str, ...]


class DrillRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A machine was killed on purpose. ``killed``: its processes. ``problem`` empty: it went as promised."""

    machine: str
    at_ns: int
    killed: tuple[int, ...] = ()
    vms: tuple[DrilledVm, ...] = ()
    problem: str = ""

    @property
    def took_ns(self) -> int:
        """Until the last VM ran again."""
        return max((vm.took_ns for vm in self.vms), default=0)


class RejectedRelease(msgspec.Struct, frozen=True, kw_only=True):
    """No other machine is to try it."""

    machine: str
    problem: str


Record = TypeVar("Record", MachineRecord, MachineStatus, TokenRecord, DrillRecord, RejectedRelease)


def encode(record: MachineRecord | MachineStatus | TokenRecord | DrillRecord | RejectedRelease) -> bytes:
    """As it stands in the store."""
    return msgspec.json.encode(record)


def decode(value: bytes, kind: type[Record]) -> Record:
    """Raises `msgspec.MsgspecError`."""
    return msgspec.json.decode(value, type=kind)

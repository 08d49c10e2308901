"""The records that a cluster's machines keep in the store, under ``/plasmacloud/cluster/v1/``.

::

    machines/NAME  `MachineRecord`    written by the admitting machine; kept until the machine leaves
    alive/NAME     `MachineStatus`    written by the machine under its lease; absent if it is silent
    tokens/HASH    `TokenRecord`      written by `plasma cluster token`, under a lease for the token's lifetime
    drills/TIME    `DrillRecord`      written by `plasma lab drill`
    rejected/NAME  `RejectedRelease`  written by `upgrade-machine`; kept until the release passes its trial

Values are JSON, and readers ignore unknown fields. Times are wall-clock nanoseconds, for display.
"""

from enum import StrEnum
from typing import TypeVar

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.cluster.links.model import LinkReport, Network, addresses_by_network
from plasmacloud.cluster.supervisor.machine_state import RoleReport

PREFIX = store_keys.CLUSTER
MACHINES = store_keys.MACHINES
ALIVE = store_keys.LIVE_MACHINES
TOKENS = PREFIX + "tokens/"
DRILLS = PREFIX + "drills/"
REJECTED = PREFIX + "rejected/"
NEW_ADDRESSES = PREFIX + "new-addresses/"
"""Each leased key lists the addresses that `plasma cluster set-address` needs in one machine's certificate."""
MAINTENANCE = store_keys.MAINTENANCE
"""The lock held while a machine is deliberately taken down."""
ACCEPTANCE = PREFIX + "acceptance"
"""Names the project of `plasma lab accept` until that project has been removed."""
CLOSED = store_keys.CLOSED
"""Exists if every port needs credentials; see `closing`. Clusters that 0.2.0 created lack it until they are closed."""
SHUTDOWN = PREFIX + "shutdown"
"""Exists from `plasma cluster shutdown` until `start`, and holds the names of the VMs to start again, in order."""
AUTO_MEMBERS = PREFIX + "auto-members"
"""Exists if the cluster chooses store members by itself; see `membership.policy`."""


class Seat(StrEnum):
    """Whether a machine should run a store member, and who has decided that."""

    ADDED = "added"  # by the operator
    REMOVED = "removed"  # by the operator, so the cluster never chooses it
    CHOSEN = "chosen"  # by the cluster
    RELEASED = "released"  # by the cluster, which may choose it again
    FAILED = "failed"  # It was chosen, but its member did not join.

    @property
    def is_member(self) -> bool:
        return self in (Seat.ADDED, Seat.CHOSEN)


class StoreAssignment(msgspec.Struct, frozen=True):
    """The latest change to a machine's store role. The machine sets ``done`` once it has made the change."""

    seat: Seat
    since_ns: int
    done: bool = False


class MachineRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A machine that has been admitted to the cluster."""

    name: str
    address: str
    """The address that other machines connect to, without a port."""
    key: str
    """The machine's `base.pki.Requested.key`, which distinguishes it from another machine of the same name."""
    roles: tuple[str, ...]
    """The roles with which the machine was admitted. The store role follows ``store``."""
    since_ns: int = 0
    witness: bool = False
    """Whether its store member only breaks ties; see `witness`."""
    second_address: str = ""
    storage_address: str = ""
    store: StoreAssignment | None = None

    @property
    def seat(self) -> Seat | None:
        return None if self.store is None else self.store.seat

    @property
    def is_permanent_member(self) -> bool:
        """Whether the machine has the store role from its join or from the operator, so that the cluster keeps it."""
        return "store" in self.roles and self.seat is not Seat.CHOSEN

    @property
    def addresses(self) -> dict[Network, str]:
        return addresses_by_network(self.address, self.second_address, self.storage_address)


class MachineStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A machine's own status report."""

    name: str
    program: str
    """The PlasmaCloud release that the machine runs."""
    url: str
    """The URL of the machine API."""
    admits: bool = False
    """Whether the machine has the CA key and can therefore admit other machines."""
    certificate_until_ns: int = 0
    """The expiry time of the machine's certificate, or 0 if it has none."""
    roles: tuple[RoleReport, ...] = ()
    key: str = ""
    """The machine's `MachineRecord.key`. It is empty without a certificate."""
    closed: bool = False
    """Whether the machine has a roster, so that its ports need credentials."""
    without_iam: tuple[str, ...] = ()
    """The roles that could check IAM roles, but run without doing so."""
    links: LinkReport | None = None
    """What the machine's probes find. It is None on a loopback address."""
    authority_until_ns: int = 0
    """The expiry time of the machine's copy of the CA certificate, or 0 if it is unknown."""
    public_until_ns: int = 0
    """The expiry time of the operator's own certificate, ``NAME.public.crt``, or 0 if there is none."""
    encrypted: dict[str, bool] = {}
    """Whether each directory of its roles is on dm-crypt. Unencrypted swap is listed as ``swap``."""


class TokenRecord(msgspec.Struct, frozen=True, kw_only=True):
    """An issued join token. Once it is used, ``name`` and ``key`` identify the only machine that may reuse it."""

    name: str = ""
    key: str = ""


class DrilledVm(msgspec.Struct, frozen=True, kw_only=True):
    """A VM that recovered during a drill.

    ``took_ns`` is measured from the kill. ``closed`` lists its old disk connections that were closed, as proof of
    fencing.
    """

    name: str
    host: str
    generation: int
    took_ns: int
    closed: tuple[str, ...]


class DrillRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a drill. ``killed`` lists the killed PIDs, and ``problem`` is empty if the drill passed."""

    machine: str
    at_ns: int
    killed: tuple[int, ...] = ()
    vms: tuple[DrilledVm, ...] = ()
    problem: str = ""

    @property
    def took_ns(self) -> int:
        """The time until the last VM was running again."""
        return max((vm.took_ns for vm in self.vms), default=0)


class RejectedRelease(msgspec.Struct, frozen=True, kw_only=True):
    """A release that failed on one machine, and that other machines must not try."""

    machine: str
    problem: str
    is_on_trial: bool = False  # The trial has not finished, so the machines of the same wave may try the release too.


Record = TypeVar("Record", MachineRecord, MachineStatus, TokenRecord, DrillRecord, RejectedRelease)


def encode(record: MachineRecord | MachineStatus | TokenRecord | DrillRecord | RejectedRelease) -> bytes:
    return msgspec.json.encode(record)


def decode(value: bytes, kind: type[Record]) -> Record:
    """Decode a stored record. Raises `msgspec.MsgspecError`."""
    return msgspec.json.decode(value, type=kind)

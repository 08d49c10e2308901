"""The pure decision whether a machine may join, based on its request, the store's records and the time.

A token admits one machine, identified by its key. That machine may retry with the same or another token until it has
its certificate, so an interrupted join is completed by repeating the command.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated

import msgspec

from plasmacloud.base.address import Address
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.release_levels import release_of
from plasmacloud.base.units import format_duration
from plasmacloud.base.validation import pattern
from plasmacloud.base.zones import crowding
from plasmacloud.cluster.links.model import addresses_by_network
from plasmacloud.cluster.records import MachineRecord, TokenRecord
from plasmacloud.control.level_census import UNSTATED_LEVEL

PROTOCOL = 3
BUSY = "other joins or a slow store have delayed this join"
"""The answer after which a joining machine asks the same server again."""
MAX_CLOCK_S = 60.0
"""The maximum clock skew of a joining machine. Certificates are backdated by five minutes."""
_MAX_PORTS = 20
STORE = "store"
STORES = 3
"""The default number of store members: one may fail, and writes wait for two."""
USUAL_ROLES = ("pool", "host", "api", "identity", "console")
ALL_ROLES = (STORE, *USUAL_ROLES, "backup")
"""The default roles of a machine that runs a store member."""
_USE_STORAGE = frozenset({"pool", "host"})
WITNESS_ROLES = (STORE, "network", "metrics")
"""The roles that a witness may have: those that need a majority."""


class JoinRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A machine's request to join. An empty ``roles`` means the default roles."""

    protocol: int
    secret: Annotated[str, msgspec.Meta(pattern=pattern("^[0-9a-f]{32}$", "32 hexadecimal digits"))]
    name: str
    address: str
    ports: tuple[int, ...]  # its servers' ports, where it answers the call-back with `proof`
    proof: str
    now_s: float
    request: str  # certificate signing request
    roles: tuple[str, ...] = ()
    can_close: bool = True  # A closed cluster of release 0.7.0 refuses a request without this.
    zone: str = ""
    witness: bool = False
    second_address: str = ""
    storage_address: str = ""
    release_level: int = UNSTATED_LEVEL

    @property
    def call_backs(self) -> list[Address]:
        """Where the machine answers with `proof`. All networks need all ports, since each backs up the others."""
        hosts = addresses_by_network(self.address, self.second_address, self.storage_address).values()
        return [Address(host, port) for host in hosts for port in self.ports[:_MAX_PORTS]]

    def __repr__(self) -> str:
        return f"JoinRequest({self.name} at {self.address})"


class JoinAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """The response to an accepted join. ``authority_key`` goes to store members, except witnesses."""

    certificate: str
    authority: str
    authority_key: str
    endpoints: tuple[str, ...]  # store endpoints
    roles: tuple[str, ...]
    insecure: bool
    roster: dict[str, str] | None = None  # the machines' names by key, if the cluster is closed
    contacts: tuple[str, ...] = ()  # all present and admitted store members; see `store_discovery`

    def __repr__(self) -> str:
        return f"JoinAnswer({', '.join(self.roles)})"


class Refused(PlasmaError):
    """The join was rejected, and nothing has changed."""


def decide(
    asked: JoinRequest,
    *,
    key: str,
    token: TokenRecord | None,
    machines: Mapping[str, MachineRecord],
    members: Sequence[str],
    now_s: float,
    zones: Mapping[str, str] | None = None,
    level: int = UNSTATED_LEVEL,
) -> MachineRecord:
    """Return the record for a machine that may join, or raise `Refused`.

    ``key`` identifies the public key in its signing request. ``members`` are the names of the store's members.
    ``zones`` has the recorded zone of each machine, and ``level`` is the cluster's release level.
    """
    if not 1 <= asked.protocol <= PROTOCOL:
        raise Refused("this machine runs an incompatible PlasmaCloud release", hint="install the cluster's release")
    if token is None:
        raise Refused("join token has expired or is unknown", hint="create a new one with: plasma cluster token")
    if token.key not in ("", key):
        raise Refused(
            f"join token was already used by {token.name}",
            hint="each machine needs its own token; create one with: plasma cluster token",
        )
    if not level <= asked.release_level <= level + 1:
        raise Refused(
            f"the release of {asked.name} cannot run in this cluster, which has release level {level}",
            hint=f"install release {release_of(level)}",
        )
    ahead_s = asked.now_s - now_s
    if abs(ahead_s) > MAX_CLOCK_S:
        raise Refused(
            f"the clock of {asked.name} is {format_duration(abs(ahead_s))} {'ahead' if ahead_s > 0 else 'behind'}",
            hint="set the clock with timedatectl or chrony; certificate validity depends on it",
        )
    before = machines.get(asked.name)
    if before is not None and before.key != key:
        raise Refused(
            f"machine {asked.name} already exists, at {before.address}",
            hint=f"choose another --name, or remove a permanently lost machine with: plasma cluster leave {asked.name}",
        )
    others = [other for other in machines.values() if other.name != asked.name]
    check_unused((asked.address, asked.second_address, asked.storage_address), others)
    zones = zones or {}
    witness = asked.witness or (before is not None and before.witness)
    default = (STORE,) if witness else _usual(machines, asked.zone or zones.get(asked.name, ""), zones)
    roles = asked.roles or (before.roles if before else default)
    if witness:
        check_witness_roles(roles)
    if before is None and STORE in roles and asked.name in members:
        raise Refused(f"the store already has a member named {asked.name}", hint="choose another --name")
    storing = [other for other in others if _USE_STORAGE.intersection(other.roles)]
    if (
        _USE_STORAGE.intersection(roles)
        and not asked.storage_address
        and storing
        and all(each.storage_address for each in storing)
    ):
        raise Refused(
            f"the cluster has a storage network, on which {storing[0].name} is {storing[0].storage_address}",
            hint="pass this machine's address on that network as --storage-address",
        )
    since_ns = before.since_ns if before else int(now_s * 1e9)
    return MachineRecord(
        name=asked.name,
        address=asked.address,
        key=key,
        roles=roles,
        since_ns=since_ns,
        witness=witness,
        store=before.store if before else None,
        second_address=asked.second_address,
        storage_address=asked.storage_address,
    )


def check_unused(addresses: Sequence[str], others: Iterable[MachineRecord]) -> None:
    """Raise `Refused` if another machine has one of these addresses."""
    for other in others:
        for address in addresses:
            if address in other.addresses.values():
                raise Refused(f"{address} is the address of {other.name}", hint="pass this machine's own address")


def check_witness_roles(roles: Sequence[str]) -> None:
    """Raise `Refused` unless a witness may have these roles."""
    if STORE not in roles or not set(roles) <= set(WITNESS_ROLES):
        raise Refused(
            f"a witness cannot have the roles {','.join(roles)}",
            hint="it needs the store role, and may also have network and metrics",
        )


def _usual(machines: Mapping[str, MachineRecord], zone: str, zones: Mapping[str, str]) -> tuple[str, ...]:
    """Return the default roles. A zone gets one store member, because two of three would be the quorum."""
    occupied = [zones.get(name, "") for name, machine in machines.items() if machine.is_permanent_member]
    return ALL_ROLES if len(occupied) < STORES and not crowding(zone, occupied) else USUAL_ROLES

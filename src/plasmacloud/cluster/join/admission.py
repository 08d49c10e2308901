"""Whether a machine may come in: decisions only, from what it says, what the store knows, and the time.

A token admits one machine, told by its key. That machine may ask again, with the same token or with another one, until
it has got its certificate: so a join that was interrupted is finished by the same command.
"""

from collections.abc import Mapping, Sequence
from typing import Annotated

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.units import format_duration
from plasmacloud.cluster.records import MachineRecord, TokenRecord

PROTOCOL = 1
MAX_CLOCK_S = 60.0
"""Certificates are good from five minutes before they were made."""
STORE = "store"
STORES = 3
"""So many machines keep the store, if nobody says otherwise: one of them may die, and writes wait for two."""
USUAL_ROLES = ("pool", "host", "api", "identity", "console")
ALL_ROLES = (STORE, *USUAL_ROLES, "backup")
"""Of a machine that keeps the store."""


class JoinRequest(msgspec.Struct, frozen=True, kw_only=True):
    """What a machine that wants to come in says. ``roles`` empty: the usual ones."""

    protocol: int
    secret: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{32}$")]
    name: str
    address: str
    ports: tuple[int, ...]  # of its servers; there it waits to be called, and says `proof`
    proof: str
    now_s: float
    request: str  # for a certificate
    roles: tuple[str, ...] = ()

    def __repr__(self) -> str:
        return f"JoinRequest({self.name} at {self.address})"


class JoinAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """What it gets. ``authority_key`` empty: it keeps no store, and lets nobody in."""

    certificate: str
    authority: str
    authority_key: str
    endpoints: tuple[str, ...]  # of the store
    roles: tuple[str, ...]
    insecure: bool

    def __repr__(self) -> str:
        return f"JoinAnswer({', '.join(self.roles)})"


class Refused(PlasmaError):
    """The machine does not come in, and nothing has changed."""


def decide(
    asked: JoinRequest,
    *,
    key: str,
    token: TokenRecord | None,
    machines: Mapping[str, MachineRecord],
    members: Sequence[str],
    now_s: float,
) -> MachineRecord:
    """The record of a machine that may come in. Raises `Refused`.

    ``key``: of its request for a certificate. ``members``: names of those of the store.
    """
    if asked.protocol != PROTOCOL:
        raise Refused("this machine has another release of plasmacloud", hint="install the one that the others have")
    if token is None:
        raise Refused("the token is not good any more", hint="`plasma cluster token` makes another one")
    if token.key not in ("", key):
        raise Refused(
            f"the token has been used already, by {token.name}",
            hint="each machine needs a token of its own: `plasma cluster token` makes one",
        )
    ahead_s = asked.now_s - now_s
    if abs(ahead_s) > MAX_CLOCK_S:
        raise Refused(
            f"the clock of {asked.name} is {format_duration(abs(ahead_s))} {'ahead' if ahead_s > 0 else 'behind'}",
            hint="set it, for instance with timedatectl or chrony; certificates have dates",
        )
    before = machines.get(asked.name)
    if before is not None and before.key != key:
        raise Refused(
            f"there is a machine {asked.name} already, at {before.address}",
            hint=f"--name: another name for this one; if the other is gone for good: plasma cluster leave {asked.name}",
        )
    for other in machines.values():
        if other.address == asked.address and other.name != asked.name:
            raise Refused(
                f"{asked.address} is the address of {other.name}", hint="--address: where others reach this one"
            )
    roles = asked.roles or (before.roles if before else _usual(machines))
    if before is None and STORE in roles and asked.name in members:
        raise Refused(f"the store has a member {asked.name} already", hint="--name gives this machine another name")
    since_ns = before.since_ns if before else int(now_s * 1e9)
    return MachineRecord(name=asked.name, address=asked.address, key=key, roles=roles, since_ns=since_ns)


def _usual(machines: Mapping[str, MachineRecord]) -> tuple[str, ...]:
    keep = sum(STORE in machine.roles for machine in machines.values())
    return ALL_ROLES if keep < STORES else USUAL_ROLES

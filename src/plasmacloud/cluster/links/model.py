"""The networks that a machine can have, and its report on them."""

from collections.abc import Iterator, Mapping
from enum import StrEnum
from typing import Final

import msgspec

from plasmacloud.base.address import parse_ip
from plasmacloud.base.errors import ConfigError

PROBE_PORT: Final = 7350
"""The UDP port from and to which all probes are sent."""


class Network(StrEnum):
    """A network between the machines, in the order in which they are chosen to replace a failed one."""

    SECOND = "second"
    CLUSTER = "cluster"
    STORAGE = "storage"


Addresses = Mapping[Network, str]


def addresses_by_network(address: str, second: str, storage: str) -> dict[Network, str]:
    """Return a machine's distinct addresses. A second link that is also the storage network counts as the latter."""
    given = {Network.CLUSTER: address, Network.SECOND: "" if second == storage else second, Network.STORAGE: storage}
    return {network: each for network, each in given.items() if each}


def address_mistakes(address: str, second: str, storage: str) -> Iterator[tuple[str, str]]:
    """Yield the key and the mistake of each invalid further address. ``address`` is empty if it is not known yet."""
    for key, value in (("second-address", second), ("storage-address", storage)):
        if value and not _is_ipv4(value):
            yield key, f"{value!r} must be an IPv4 address, without a prefix or port"
        elif value and value == address:
            yield key, "must differ from the machine's address"
        elif value and address and not _is_ipv4(address):
            yield key, f"needs an IPv4 address as the machine's address, not {address!r}"


def _is_ipv4(text: str) -> bool:
    try:
        return ":" not in parse_ip(text)
    except ConfigError:
        return False


class Fault(StrEnum):
    """What is wrong with the path to a peer."""

    SILENT = "silent"  # The peer has stopped answering on all networks. It may be dead, frozen or cut off.
    UNANSWERED = "unanswered"  # The peer has never answered. It may also be firewalled.
    DOWN = "down"  # The peer answers on another network only.
    MTU = "mtu"  # Small packets arrive, and those as large as the MTU do not.
    LOSS = "loss"


class LinkFault(msgspec.Struct, frozen=True, omit_defaults=True):
    """A fault between this machine and ``peer``. ``detour`` is the network that carries the traffic instead."""

    peer: str
    network: Network
    fault: Fault
    loss_percent: int = 0
    mtu: int = 0
    detour: Network | None = None


class LinkReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """``problem`` says why the machine cannot probe or cannot switch links, as words that follow its name."""

    faults: tuple[LinkFault, ...] = ()
    problem: str = ""
    invalid_certificates: tuple[str, ...] = ()
    """The peers that say so in their answers. They cannot connect to the store to report it themselves."""

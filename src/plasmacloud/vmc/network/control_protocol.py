"""What the agent says to its host's switch, and the answer: one JSON object a line, over ``switch.sock``.

Each `Cabling` is the whole truth, so a switch that was started anew needs only the next one.
"""

from typing import Final

import msgspec

SOCKET: Final = "switch.sock"
MAX_LINE_BYTES: Final = 1 << 22


class Cable(msgspec.Struct, frozen=True):
    """A guest's card. ``path``: of its sockets, without their endings ``.nic`` and ``.port``.

    ``gateway``: it is one to the guests of this host, and has nothing to do with other hosts. ``address``: what
    DHCP gives it, with the length of its prefix; empty: that follows from its card.
    """

    path: str
    network: str
    gateway: bool = False
    address: str = ""


class OtherSwitch(msgspec.Struct, frozen=True):
    """Where it is, and whether it takes connections over TLS only."""

    address: str
    tls: bool = False


class Cabling(msgspec.Struct, frozen=True, kw_only=True):
    """``hosts``: the switches of others, by host."""

    guests: tuple[Cable, ...] = ()
    hosts: dict[str, OtherSwitch] = {}


class Answer(msgspec.Struct, frozen=True):
    """``port``: where other hosts reach this switch. ``connected``: those that it has a tunnel to."""

    port: int
    connected: tuple[str, ...] = ()


class SwitchConfig(msgspec.Struct, frozen=True, kw_only=True):
    """At its start. ``keeper``: the process that it ends with.

    ``tls``: it takes connections over TLS only; without that, the files are for reaching others that do.
    """

    host: str
    data_dir: str
    address: str
    keeper: int
    log_fd: int
    log_level: str = "info"
    log_format: str = "text"
    tls: bool = False
    cert: str | None = None
    key: str | None = None
    cacert: str | None = None

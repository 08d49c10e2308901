"""The protocol between the agent and the host's switch: one JSON object per line on ``switch.sock``.

Each `SwitchSpec` is the complete configuration, so a restarted switch needs only the next one.
"""

from typing import Final

import msgspec

SOCKET: Final = "switch.sock"
MAX_LINE_BYTES: Final = 1 << 22


class NicLink(msgspec.Struct, frozen=True):
    """The link between a guest's NIC and the switch.

    ``path`` is the path of its sockets without ``.nic`` and ``.port``. ``gateway`` marks a gateway's link, which
    reaches only this host's guests. ``address`` is the DHCP address with its prefix length; if empty, it is derived
    from the MAC address.
    """

    path: str
    network: str
    gateway: bool = False
    address: str = ""


class PeerSwitch(msgspec.Struct, frozen=True):
    """The address of another host's switch, and whether it requires TLS."""

    address: str
    tls: bool = False


class SwitchSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The switch's complete configuration: the local guests' links, and the other switches by host name."""

    guests: tuple[NicLink, ...] = ()
    hosts: dict[str, PeerSwitch] = {}
    limits_mbit: dict[str, int] = {}  # by `NicLink.path`


class Answer(msgspec.Struct, frozen=True):
    """The switch's reply: its tunnel ``port``, and the hosts to which it is ``connected``."""

    port: int
    connected: tuple[str, ...] = ()
    applies_limits: bool = False  # The switch of release 0.7.0, which outlives an upgrade, ignores them.


class SwitchConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The switch's startup configuration. The switch exits when the process ``keeper`` does.

    ``tls`` requires TLS for incoming tunnels. Without it, the certificate is used only to reach switches that do.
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

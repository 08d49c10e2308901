"""Admit Geneve packets only from the tunnel addresses of the registered hosts.

The kernel's datapath listens on every address of the host, so nftables guards its port. The userspace datapath reads
packets before nftables sees them. It discards those of strangers itself, because OVN creates one tunnel for each
registered host, with a fixed remote address.

The table outlives the supervisor, so it stays in force during restarts and outages of the store.
"""

import contextlib
import time
from collections.abc import Collection
from ipaddress import IPv4Address
from typing import Final

from plasmacloud.base.address import is_loopback
from plasmacloud.prismnet.config import HostConfig, run_tool
from plasmacloud.prismnet.jsonrpc import OvnError

_PORT: Final = 6081
_TABLE: Final = "table inet plasma_tunnels"
_REMOVE: Final = f"add {_TABLE}; delete {_TABLE}"
_REPAIR_S: Final = 30.0
"""The table is rewritten this often, because reloading the host's firewall usually flushes all tables."""


def ruleset(addresses: Collection[str]) -> str:
    """Return the commands that replace the table in one transaction. There must be at least one address."""
    hosts = ", ".join(map(str, sorted(map(IPv4Address, addresses))))
    rules = f"udp dport {_PORT} ip saddr {{ {hosts} }} accept; udp dport {_PORT} counter drop"
    return f"{_REMOVE}; {_TABLE} {{ chain input {{ type filter hook input priority -10; {rules}; }}; }}"


class TunnelFilter:
    """This host's filter. A host on a loopback address is alone, and so has neither tunnels nor a filter."""

    def __init__(self, config: HostConfig) -> None:
        self._directory, self._has_tunnels = config.directory, not is_loopback(config.address)
        self._admitted = frozenset[str]()
        self._repair_s = 0.0
        self.problem = ""
        """Why the table could not be written, or ""."""

    async def admit(self, addresses: frozenset[str]) -> None:
        """Reconcile the table with the hosts' tunnel addresses, unless none is known yet. Raises `OvnError`."""
        if self._has_tunnels and addresses and (addresses != self._admitted or time.monotonic() >= self._repair_s):
            try:
                await run_tool(self._directory, "nft", ruleset(addresses))
            except OvnError as error:
                self.problem = str(error)
                raise
            self._admitted, self._repair_s, self.problem = addresses, time.monotonic() + _REPAIR_S, ""

    async def remove(self) -> None:
        """Delete the table, once the switch has stopped."""
        if self._has_tunnels:
            with contextlib.suppress(OvnError):
                await run_tool(self._directory, "nft", _REMOVE)

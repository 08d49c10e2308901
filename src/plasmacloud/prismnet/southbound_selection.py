"""Keep ovn-controller connected to a working southbound server.

On its own, ovn-controller takes ten seconds to notice an unresponsive server, and then backs off for up to eight.
Changing ``ovn-remote`` makes it reconnect immediately.
"""

import asyncio
import contextlib
import random
import time
from typing import Final

from plasmacloud.base.address import Address
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import in_background
from plasmacloud.common.network_model.records import CLIENT_PORTS, DATABASES, Central, Voter
from plasmacloud.prismnet.chassis import Chassis
from plasmacloud.prismnet.config import HostConfig
from plasmacloud.prismnet.jsonrpc import JsonRpc, OvnError, select

_PORT: Final = CLIENT_PORTS["sb"]
_ANSWER_S: Final = 0.4
_CONNECT_S: Final = 0.3

log = get_logger("network")


class SouthboundSelector:
    """Chooses ovn-controller's southbound server. ``connected``: it is connected to a server that has quorum."""

    def __init__(self, config: HostConfig, chassis: Chassis, central: Central) -> None:
        self._config = config
        self._chassis = chassis
        self._cluster = central.cluster
        self._switch = chassis.vswitchd.pid, chassis.conf.pid
        self._probes: dict[str, JsonRpc] = {}
        self._server: Voter | None = None
        self._remote = ""
        self._told_s = 0.0
        self.connected = False

    async def step(self, central: Central) -> None:
        """Check the current server once, and switch if necessary. Raises `OvnError`."""
        chassis, server = self._chassis, self._server
        if not (chassis.vswitchd.wanted and chassis.vswitchd.answers and chassis.conf.answers):
            return
        if server is None or server not in central.voters.values() or await self._probe(server) is None:
            server = await self._find(central)
        if server is None:  # ovn-controller holds this host's only copy of the state: do not restart it
            self.connected = False
            return
        if (switch := (chassis.vswitchd.pid, chassis.conf.pid)) != self._switch or central.cluster != self._cluster:
            chassis.controller.restart("the switch restarted or the databases were recreated")
            self._switch, self._cluster = switch, central.cluster
        with contextlib.suppress(OvnError):
            said = await chassis.controller.control.call("connection-status", timeout=0.1)
            self.connected = said.strip() == "connected"  # OVN 23.03 appends a newline, 25.03 does not
        if server != self._server or (not self.connected and time.monotonic() > self._told_s + _CONNECT_S):
            remote = server.remote(_PORT)
            if server != self._server:
                log.info("switching to a southbound server", remote=remote)
            await chassis.connect(remote := f"{remote},{remote}" if remote == self._remote else remote)
            self._server, self._remote, self._told_s = server, remote, time.monotonic()

    async def _find(self, central: Central) -> Voter | None:
        """Return the first working server to answer."""
        voters = random.sample([*central.voters.values()], len(central.voters))
        async with in_background(*(self._probe(voter) for voter in voters)) as probes:
            for probe in asyncio.as_completed(probes):
                if (found := await probe) is not None:
                    return found
            return None

    async def _probe(self, voter: Voter) -> Voter | None:
        """Return ``voter`` if its southbound server works, or else None."""
        if voter.address not in self._probes:
            self._probes[voter.address] = JsonRpc(Address(voter.address, _PORT), self._config.tls)
        read = select("Database", "name", name=DATABASES["sb"], connected=True)
        try:
            (rows,) = await self._probes[voter.address].transact("_Server", read, timeout=_ANSWER_S)
        except OvnError:
            return None
        return voter if rows else None

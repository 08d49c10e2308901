"""This host's servers of OVN's two databases, and northd.

northd talks to leaders only, and looks for a new one with pauses of up to eight seconds. So it runs beside the
southbound leader and nowhere else, is told where the northbound one is, and starts anew with each term of either.
"""

import asyncio
import contextlib
import time
from typing import Final

from plasmacloud.base.address import parse_address
from plasmacloud.common.network_model.records import CLIENT_PORTS, DATABASES, Piece, Voter
from plasmacloud.prismnet.config import HostConfig, tls_flags
from plasmacloud.prismnet.daemon import Daemon
from plasmacloud.prismnet.jsonrpc import JsonRpc, OvnError, select
from plasmacloud.prismnet.northbound import uplink_port
from plasmacloud.prismnet.raft_status import RaftStatus, parse_status

_APART_S: Final = 2.0
"""Longer than an election: 1.2 s at most."""


class Databases:
    """All three are by database: ``servers``, ``status``, and ``clients`` of those servers."""

    def __init__(self, config: HostConfig) -> None:
        self._config = config
        self.servers = {name: Daemon(name, config.directory) for name in DATABASES}
        self.clients = {name: JsonRpc(config.directory / f"{name}.sock") for name in DATABASES}
        self.status = dict.fromkeys(DATABASES, RaftStatus())
        self.northd = Daemon("northd", config.directory)
        self.gateways: dict[str, str] = {}
        self._terms: tuple[str, str] | None = None
        self._together_s = time.monotonic()

    def serve(self) -> None:
        """Their files are there."""
        config = self._config
        for name, server in self.servers.items():
            listen = f"p{'tcp' if config.tls is None else 'ssl'}:{CLIENT_PORTS[name]}:{config.address}"
            remotes = (f"--remote={listen}", f"--remote=punix:{name}.sock", f"--unixctl={name}.ctl")
            server.want(("ovsdb-server", f"{name}.db", *remotes, *tls_flags(config.tls)))

    async def discard(self) -> None:
        """With their files."""
        for name, server in self.servers.items():
            await server.stop()
            self.status[name] = RaftStatus()
            (self._config.directory / f"{name}.db").unlink(missing_ok=True)

    def pieces(self) -> dict[str, Piece]:
        """For the host's status."""
        found = {"northd": self.northd.piece} if self.northd.wanted else {}
        for name, server in self.servers.items():
            if server.wanted:
                found[name] = Piece(self.status[name].state, server.piece.restarts) if server.answers else server.piece
        return found

    async def follow_leaders(self) -> None:
        """One look."""
        await asyncio.gather(*map(self._ask, DATABASES))
        north, south = self.status["nb"], self.status["sb"]
        if north.leader or not south.leads:
            self._together_s = time.monotonic()
        if not south.leads:
            self.northd.want(())
            self._terms = None
        elif north.leader:
            leader = Voter(parse_address(north.leader.partition(":")[2]).host, self._config.tls is not None)
            remotes = (f"--ovnnb-db={leader.remote(CLIENT_PORTS['nb'])}", "--ovnsb-db=unix:sb.sock")
            self.northd.want(("ovn-northd", *remotes, "--unixctl=northd.ctl", *tls_flags(self._config.tls)))
            if self._terms not in (None, (north.term, south.term)):
                self.northd.restart("a database has a new leader")
            self._terms = north.term, south.term
        elif time.monotonic() > self._together_s + _APART_S:
            self._together_s = time.monotonic()
            self.servers["sb"].restart("a host that reaches the northbound leader should lead")

    async def _ask(self, name: str) -> None:
        """One that is only busy keeps its last status."""
        server = self.servers[name]
        if not server.answers:
            self.status[name] = RaftStatus()
            return
        with contextlib.suppress(OvnError):
            self.status[name] = parse_status(await server.control.call("cluster/status", DATABASES[name], timeout=0.2))

    async def find_gateways(self) -> None:
        """One look. Raises `OvnError`."""
        if not self.status["sb"].leads:
            self.gateways = {}
            return
        reads = (
            select("Port_Binding", "logical_port", "chassis", type="chassisredirect"),
            select("Chassis", "_uuid", "name"),
        )
        ports, hosts = await self.clients["sb"].transact(DATABASES["sb"], *reads)
        self.gateways = {
            port["logical_port"].removeprefix("cr-").removesuffix(uplink_port("")): host["name"]
            for port in ports
            for host in hosts
            if port["chassis"] == host["_uuid"]
        }

"""This host's servers for OVN's two databases, and northd.

northd talks only to leaders, and backs off for up to eight seconds when it looks for a new one. To avoid that delay, it
runs only on the southbound leader's host, is given the northbound leader's address, and is restarted on each new term
of either database.
"""

import asyncio
import contextlib
import time
from collections import defaultdict
from typing import Final

from plasmacloud.base.address import parse_address
from plasmacloud.common.network_model.records import CLIENT_PORTS, DATABASES, ProcessStatus, Voter
from plasmacloud.prismnet.config import HostConfig, run_tool, tls_flags
from plasmacloud.prismnet.daemon import Daemon
from plasmacloud.prismnet.jsonrpc import JsonRpc, OvnError, as_map, select
from plasmacloud.prismnet.northbound import uplink_port
from plasmacloud.prismnet.raft_status import RaftStatus, parse_status

_APART_S: Final = 2.0
"""How long the southbound leader may go without a northbound leader. An election takes at most 1.2 s."""
_COMPATIBLE_LOG: Final = "--disable-file-no-data-conversion"
"""Makes Open vSwitch 3.2 and newer log a schema conversion in the form that an older voter can read."""


class Databases:
    """The local database servers. ``servers``, ``status`` and ``clients`` are keyed by database."""

    def __init__(self, config: HostConfig) -> None:
        self._config = config
        self.servers = {name: Daemon(name, config.directory) for name in DATABASES}
        self.clients = {name: JsonRpc(config.directory / f"{name}.sock") for name in DATABASES}
        self.status = dict.fromkeys(DATABASES, RaftStatus())
        self.northd = Daemon("northd", config.directory)
        self.gateways: dict[str, str] = {}
        self.failed_checks: dict[str, list[str]] | None = None
        self.outdated: list[str] = []
        """The databases whose schema is too old for this host's northd."""
        self._flags = tls_flags(config.tls)
        self._terms: tuple[str, str] | None = None
        self._together_s = time.monotonic()

    async def detect_flags(self) -> None:
        """Find out which optional flags the installed server has. Call this once, before `serve`."""
        with contextlib.suppress(OvnError):
            await run_tool(self._config.directory, "ovsdb-server", _COMPATIBLE_LOG, "--version")
            self._flags.append(_COMPATIBLE_LOG)

    def serve(self) -> None:
        """Start the servers. Their database files must exist."""
        config = self._config
        for name, server in self.servers.items():
            listen = f"p{'tcp' if config.tls is None else 'ssl'}:{CLIENT_PORTS[name]}:{config.address}"
            remotes = (f"--remote={listen}", f"--remote=punix:{name}.sock", f"--unixctl={name}.ctl")
            server.want(("ovsdb-server", f"{name}.db", *remotes, *self._flags))

    async def discard(self) -> None:
        """Stop the servers and delete their database files."""
        for name, server in self.servers.items():
            await server.stop()
            self.status[name] = RaftStatus()
            (self._config.directory / f"{name}.db").unlink(missing_ok=True)

    def pieces(self) -> dict[str, ProcessStatus]:
        """Return the entries of these processes for the host's status."""
        found = {"northd": self.northd.piece} if self.northd.wanted else {}
        if self.outdated and self.status["sb"].leads:
            found["northd"] = ProcessStatus("waiting for a schema conversion")
        for name, server in self.servers.items():
            if server.wanted:
                found[name] = (
                    ProcessStatus(self.status[name].state, server.piece.restarts) if server.answers else server.piece
                )
        return found

    async def follow_leaders(self) -> None:
        """Poll the Raft status once, and start, stop or restart northd accordingly."""
        await asyncio.gather(*map(self._ask, DATABASES))
        north, south = self.status["nb"], self.status["sb"]
        if north.leader or not south.leads:
            self._together_s = time.monotonic()
        if not south.leads or (self.outdated and north.leader):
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
            self.servers["sb"].restart("giving up leadership: cannot reach the northbound leader")

    async def _ask(self, name: str) -> None:
        """Refresh a server's Raft status. A server that is merely busy keeps its last status."""
        server = self.servers[name]
        if not server.answers:
            self.status[name] = RaftStatus()
            return
        with contextlib.suppress(OvnError):
            self.status[name] = parse_status(await server.control.call("cluster/status", DATABASES[name], timeout=0.2))

    async def find_failed_checks(self) -> None:
        """Refresh the services of load balancer members whose health check fails. Raises `OvnError`."""
        if not self.status["sb"].leads:
            self.failed_checks = None
            return
        south, columns = self.clients["sb"], ("logical_port", "protocol", "port")
        reads = (select("Service_Monitor", *columns, status=status) for status in ("offline", "error"))
        checks = [check for rows in await south.transact(DATABASES["sb"], *reads) for check in rows]
        reads = (select("Port_Binding", "external_ids", logical_port=check["logical_port"]) for check in checks)
        failed = defaultdict(list)
        for check, ports in zip(checks, await south.transact(DATABASES["sb"], *reads), strict=True):
            for name in filter(None, (as_map(port["external_ids"]).get("name") for port in ports)):
                failed[name].append(f"{check['protocol']}/{check['port']}")
        self.failed_checks = {name: sorted(failed[name]) for name in sorted(failed)}

    async def find_gateways(self) -> None:
        """Refresh the active gateway host of each router. Raises `OvnError`."""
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

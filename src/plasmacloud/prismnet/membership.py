"""Membership of OVN's database clusters: the first three hosts, as listed in one record in the store.

A host records the server IDs of its new database files there before it serves them, and leaders remove every server
that is not recorded. A host that has lost its files therefore never votes under its old identity, and needs no manual
intervention.

A host takes the place of a voter if that spreads the voters better across zones.
"""

import contextlib
from typing import Final

import msgspec

from plasmacloud.base.files.durable_file import write_durably
from plasmacloud.base.logging import get_logger
from plasmacloud.base.zones import spread_gain
from plasmacloud.client import Client, Txn, mod_revision, put
from plasmacloud.common.network_model import records
from plasmacloud.common.network_model.health import votes
from plasmacloud.common.network_model.records import DATABASES, RAFT_PORTS, VOTERS, Central, Voter
from plasmacloud.common.network_model.state import NetworkState, read_state
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.prismnet.config import SCHEMAS, HostConfig, run_tool
from plasmacloud.prismnet.databases import Databases
from plasmacloud.prismnet.jsonrpc import OvnError, select

_ELECTION_MS: Final = 200
"""The Raft election timer. ovsdb-server adds a random delay of up to one second."""

log = get_logger("network")


def crowded_voters(state: NetworkState, candidate: str) -> list[str]:
    """Return the voters whose replacement by the host ``candidate`` would improve the spread across zones."""
    zones = {name: state.hosts[name].zone for name in state.central.voters if name in state.hosts}
    target = state.hosts[candidate].zone if candidate in state.hosts else ""
    return [
        voter
        for voter, zone in zones.items()
        if target and spread_gain(zone, target, (zones[other] for other in zones if other != voter)) > 0
    ]


def voter_to_replace(state: NetworkState, candidate: str) -> str:
    """Return the voter whose place ``candidate`` should take now, preferably a follower, or an empty string.

    All voters must be working, because the two that stay are the quorum until the new one has joined.
    """
    for voter in state.central.voters:
        processes = state.statuses[voter].pieces if voter in state.statuses else {}
        if not all(name in processes and processes[name].state in ("leader", "follower") for name in DATABASES):
            return ""
    leaders = [votes(state, database)[0] for database in DATABASES]
    return min(crowded_voters(state, candidate), key=leaders.count, default="") if all(leaders) else ""


class Membership:
    """This host's database membership. ``central`` is cached on disk, so that the host can start without the store."""

    def __init__(self, config: HostConfig, client: Client, databases: Databases) -> None:
        self._config = config
        self._client = client
        self._databases = databases
        self._file = config.directory / "central.json"
        self._own = Voter(config.address, config.tls is not None)
        self.central = Central()
        self.is_registered = True  # False if the host was removed while it was partitioned
        self.tunnel_addresses = frozenset[str]()  # of all hosts; empty until the store has answered
        with contextlib.suppress(OSError, ValueError):
            self.central = msgspec.json.decode(self._file.read_bytes(), type=Central)

    async def resume(self) -> None:
        """Serve the existing database files, if they match the cached membership."""
        with contextlib.suppress(OvnError):
            await self._read_ids()
        if self.central.voters.get(self._config.name) == self._own:
            self._databases.serve()

    async def step(self) -> None:
        """Reconcile the membership with the store once. Raises `PlasmaError`."""
        leading = {name: status for name, status in self._databases.status.items() if status.leads}
        chassis = await self._chassis() if "sb" in leading else set()
        state = await read_state(self._client, records.CENTRAL, records.HOSTS)  # read last, so it is the newest
        self.is_registered = self._config.name in state.hosts
        self.tunnel_addresses = frozenset(host.tunnel_address for host in state.hosts.values())
        if state.central != self.central:
            self.central = state.central
            write_durably(self._file, msgspec.json.encode(self.central))
        voters = self.central.voters
        if voters.get(self._config.name) != self._own:
            await self._databases.discard()
            self._own = msgspec.structs.replace(self._own, servers={})
            if self._config.name in voters or len(voters) < VOTERS:
                await self._join(state)
            elif crowded_voters(state, self._config.name):
                state = await read_state(self._client, records.CENTRAL, records.HOSTS, records.STATUS)
                if state.central == self.central and (voter := voter_to_replace(state, self._config.name)):
                    await self._join(state, replacing=voter)
            return
        self._databases.serve()
        for name, status in leading.items():
            for server, address in status.servers:
                if not any(voter.servers[name].startswith(server) for voter in voters.values()):
                    log.info("removing an unregistered server from an OVN database", database=name, server=address)
                    await self._databases.servers[name].control.call("cluster/kick", DATABASES[name], server)
        for gone in chassis - state.hosts.keys():
            where = [["name", "==", gone]]
            deletions = ({"op": "delete", "table": table, "where": where} for table in ("Chassis", "Chassis_Private"))
            await self._databases.clients["sb"].transact(DATABASES["sb"], *deletions)

    async def _chassis(self) -> set[str]:
        (rows,) = await self._databases.clients["sb"].transact(DATABASES["sb"], select("Chassis", "name"))
        return {row["name"] for row in rows}

    async def _read_ids(self) -> None:
        ids = {name: await run_tool(self._config.directory, "ovsdb-tool", "db-sid", f"{name}.db") for name in DATABASES}
        self._own = msgspec.structs.replace(self._own, servers=ids)

    async def _join(self, state: NetworkState, replacing: str = "") -> None:
        """Join the database clusters, or create them if this is the first host. The next `step` sees if that worked."""
        others = {
            name: voter for name, voter in self.central.voters.items() if name not in (self._config.name, replacing)
        }
        for name, title in DATABASES.items():
            addresses = [voter.remote(RAFT_PORTS[name]) for voter in (self._own, *others.values())]
            begin = (f"--election-timer={_ELECTION_MS}", "create-cluster", f"{name}.db", SCHEMAS[name])
            how = ("join-cluster", f"{name}.db", title) if others else begin
            await run_tool(self._config.directory, "ovsdb-tool", *how, *addresses)
        await self._read_ids()
        central = Central(
            self.central.cluster if others else self._own.servers["sb"], others | {self._config.name: self._own}
        )
        same = mod_revision(records.CENTRAL) == state.written_at(records.CENTRAL)
        if (
            await self._client.txn(
                Txn().when(same).then(put(records.CENTRAL, rewrite(state.view.get(records.CENTRAL), central)))
            )
        ).succeeded:
            log.info("joined OVN's database clusters", others=",".join(others))

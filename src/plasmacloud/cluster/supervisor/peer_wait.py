"""Follows the cluster while this machine stops, and carries out the decisions of `stop_rule`."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable, Mapping
from typing import Final

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.client import Client, ClientError, KeyValue, LeaseNotFound, Mirror, Unavailable
from plasmacloud.client.types import Member
from plasmacloud.cluster import records, systemd
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.replica_hold import announce_storage_stop, hold_replicas
from plasmacloud.cluster.supervisor import stop_records
from plasmacloud.cluster.supervisor.machine_state import MachineState
from plasmacloud.cluster.supervisor.policy import RoleState
from plasmacloud.cluster.supervisor.readiness import ANSWER_S, ask_state
from plasmacloud.cluster.supervisor.stop_rule import EVERYTHING, Decision, Intent, Situation, StopRule
from plasmacloud.vmc.model.machine_stops import MACHINE_STOPS

_LOOK_S: Final = 0.3
_ANNOUNCEMENT_TTL_S: Final = 10
"""The VMs that a stop has shut down may start this long after the machine has gone, or after the quorum's return."""
_NAMED_VMS: Final = 10

log = get_logger("server")


async def follow_peers(machine: MachineConfig) -> AsyncIterator[frozenset[str]]:
    """Yield, again and again, the roles that must keep running. End if there is no other machine to wait for."""
    intent = await asyncio.to_thread(systemd.stop_intent)
    with contextlib.suppress(PlasmaError, msgspec.MsgspecError):
        tls = None if machine.tls is None else ClientTls(machine.tls)
        async with Client(f"@{machine.endpoints_file}", tls=tls, timeout=ANSWER_S) as client:
            async for needed in PeerWait(client, machine.name, machine.tls).follow(intent):
                yield needed


class PeerWait:
    """One stop of the machine ``name``."""

    def __init__(self, client: Client, name: str, tls: TlsFiles | None) -> None:
        self._client, self._name, self._tls = client, name, tls
        self._key = MACHINE_STOPS + name
        self._urls: dict[str, str] = {}
        self._roles: dict[str, list[str]] = {}
        self._stopping = {name}
        self._members: list[Member] = []
        self._view: stop_records.View = {}
        self._mirror: Mirror | None = None
        self._lease = 0
        self._done = Decision(EVERYTHING)  # the last decision that has been carried out

    async def follow(self, intent: Intent) -> AsyncIterator[frozenset[str]]:
        """Yield the roles that must keep running. There are none while no member of the store has answered yet."""
        loop = asyncio.get_running_loop()
        rule, needed_by = StopRule(self._name, intent, loop.time()), ""
        while (alive := await self._read_machines()) is None:
            rule.decide(Situation(roles={}, others=(), stopping=frozenset(), has_quorum=False), loop.time())
            yield frozenset()
            await asyncio.sleep(_LOOK_S)
        for kv in alive:
            status = records.decode(kv.value, records.MachineStatus)
            self._urls[status.name], self._roles[status.name] = status.url, [role.name for role in status.roles]
        async with contextlib.AsyncExitStack() as stack:
            while self._urls.keys() - {self._name}:
                situation = await self._look(stack)
                decision = rule.decide(situation, loop.time())
                if situation.has_quorum:
                    with contextlib.suppress(ClientError):
                        await self._carry_out(decision)
                if needed_by != (needed_by := ",".join(decision.needed_by[:_NAMED_VMS])) and needed_by:
                    count = len(decision.needed_by)
                    log.info("keeping storage and vote for the guests that need them", vms=needed_by, count=count)
                yield decision.needed
                await asyncio.sleep(_LOOK_S)

    async def _read_machines(self) -> list[KeyValue] | None:
        with contextlib.suppress(ClientError):  # The network may return while the guests shut down.
            return list(await self._client.get(records.ALIVE, prefix=True, serializable=True))
        return None

    async def _look(self, stack: contextlib.AsyncExitStack) -> Situation:
        asked = [ask_state(url, self._tls) for name, url in self._urls.items() if name != self._name]
        has_quorum, states = await asyncio.gather(self._read_store(stack), asyncio.gather(*asked))
        others, order = tuple(filter(None, states)), stop_records.stop_order(self._view)
        has_quorum = has_quorum and self._name in order
        self._stopping -= {each.name for each in others}  # A machine that no longer answers keeps its last state.
        self._stopping |= {*order, *(each.name for each in others if each.stopping)}
        hosts = {each.name for each in others if any(role.name == "host" and role.pid for role in each.roles)}
        hosts |= stop_records.leased_hosts(self._view) if has_quorum else set()
        return Situation(
            roles=self._roles,
            others=others,
            stopping=frozenset(self._stopping),
            successors=frozenset(order[order.index(self._name) + 1 :] if has_quorum else ()),
            voters=await self._voters(others),
            guests=stop_records.guests_in(self._view, hosts),
            has_quorum=has_quorum,
        )

    async def _read_store(self, stack: contextlib.AsyncExitStack) -> bool:
        """Announce the stop and update the records. Return False if the store has no quorum."""
        client = self._client
        try:
            await self._announce()
            if self._mirror is None:
                self._mirror = await stack.enter_async_context(client.mirror(stop_records.PREFIXES))
            listed = await client.member_list()
            if not await self._mirror.reached((await client.get(self._key)).header.revision, ANSWER_S):
                raise Unavailable("the watch is behind")
            self._view, self._members = self._mirror.view, list(listed.members)
        except ClientError:
            with contextlib.suppress(ClientError):
                if not self._members:  # Any single member knows enough to tell which guests may need this machine.
                    found = [await client.get(it, prefix=True, serializable=True) for it in stop_records.PREFIXES]
                    self._view = {kv.key.decode(errors="replace"): kv for kvs in found for kv in kvs}
                    self._members = list((await client.member_list(linearizable=False)).members)
            return False
        return True

    async def _announce(self) -> None:
        with contextlib.suppress(LeaseNotFound):
            if self._lease:
                await self._client.lease_keep_alive(self._lease)
                return
        if {"host", "pool"}.intersection(self._roles.get(self._name, ())) == {"pool"}:  # No agent announces its stop.
            await announce_storage_stop(self._client, self._name)
        lease = await self._client.lease_grant(_ANNOUNCEMENT_TTL_S)
        await self._client.delete(self._key)  # The key of an earlier stop would keep its place in the order.
        await self._client.put(self._key, stop_records.encode_stop(self._done.shut_down), lease=lease.id)
        self._lease = lease.id

    async def _voters(self, others: Iterable[MachineState]) -> Mapping[str, bool]:
        """Return whether each voter works. A member may outlive its machine's API, so the store is asked too."""
        ready = {it.name for it in others for role in it.roles if (role.name, role.state) == ("store", RoleState.READY)}
        voters = [member for member in self._members if not member.is_learner]

        async def works(member: Member) -> bool:
            if member.name == self._name or member.name in ready:
                return True
            with contextlib.suppress(PlasmaError):
                return bool(member.client_urls and (await self._client.status(member.client_urls[0])).leader)
            return False

        is_voter = any(member.name == self._name for member in voters)
        answers = await asyncio.gather(*map(works, voters)) if is_voter else ()
        return {member.name or str(member.id): answer for member, answer in zip(voters, answers, strict=False)}

    async def _carry_out(self, decision: Decision) -> None:
        if decision.shut_down != self._done.shut_down:
            await self._client.put(self._key, stop_records.encode_stop(decision.shut_down), lease=self._lease)
        if not decision.awaited <= self._done.awaited:
            await hold_replicas(
                self._client, {name: url for name, url in self._urls.items() if name in decision.awaited}
            )
        self._done = decision

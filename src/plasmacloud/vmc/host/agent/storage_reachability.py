"""Probes which storage servers this host can reach, since a guest whose requests are lost just waits.

The probe touches no disk, so a slow disk does not affect it.

Once a second, the host probes the servers that hold its VMs' disks, and one server in each other zone.
"""

import asyncio
import contextlib
import functools
import zlib
from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from plasmacloud.base.tasks import run_until_first_ends
from plasmacloud.client import Client, KeyValue
from plasmacloud.control.condition_publisher import publish_conditions
from plasmacloud.control.conditions import Condition, Effect
from plasmacloud.control.zone_records import ZONES, decode_zones
from plasmacloud.vmc.model.records import COPIES, HOSTS, OWNERS, SERVERS, HostRecord, Owner
from plasmacloud.vmc.model.storage_records import Copies, DiskServer
from plasmacloud.vmc.storage.shared.nbd.peer_probe import PeerProbes
from plasmacloud.vmc.storage.shared.tls import PoolTls, address_of

_EVERY_S: Final = 1.0
_KINDS: Final = {COPIES: Copies, HOSTS: HostRecord, OWNERS: Owner, SERVERS: DiskServer}


class ProbeTargets:
    """Chooses the servers that a ``host`` probes. It decodes each change once, and does no I/O."""

    def __init__(self, host: str) -> None:
        self._host = host
        self._records: dict[str, dict[str, Any]] = {prefix: {} for prefix in (*_KINDS, ZONES)}
        self._replicas: dict[str, dict[str, tuple[str, ...]]] = {}  # by UUID and key; a moving VM has two disks

    def update(self, key: str, stored: KeyValue | None) -> None:
        """Note that a record has changed or was deleted."""
        prefix = next(prefix for prefix in self._records if key.startswith(prefix))
        if isinstance(before := self._records[prefix].pop(key, None), Copies) and not before.deleted:
            del self._replicas[before.uuid][key]
            if not self._replicas[before.uuid]:
                del self._replicas[before.uuid]
        if stored is None:
            return
        with contextlib.suppress(msgspec.MsgspecError):
            record = stored if prefix == ZONES else msgspec.json.decode(stored.value, type=_KINDS[prefix])
            if not isinstance(record, Owner) or record.host == self._host:
                self._records[prefix][key] = record
            if isinstance(record, Copies) and not record.deleted:
                self._replicas.setdefault(record.uuid, {})[key] = record.complete

    def servers(self) -> list[DiskServer]:
        """Return the servers with a replica of this host's VMs, and a few whose results others need.

        If any host cannot reach a server, the controller has to know which hosts can. One server of each other zone
        shows whether the link to that zone works.
        """
        servers: list[DiskServer] = [
            it for _, it in sorted(self._records[SERVERS].items()) if not (it.stands_in_for or it.backend)
        ]
        disks = (self._replicas.get(owner.uuid, {}) for owner in self._records[OWNERS].values())
        names = {name for of_vm in disks for replicas in of_vm.values() for name in replicas}
        zones = decode_zones(self._records[ZONES].values())
        for zone in set(zones.values()) - {zones.get(self._host)}:
            if members := [server.name for server in servers if zones.get(server.host) == zone]:
                names.add(members[zlib.crc32(self._host.encode()) % len(members)])
        reports = (host.reaches for host in self._records[HOSTS].values())
        disputed = {address for report in reports for address, reached in report.items() if not reached}
        return [server for server in servers if server.name in names or server.address in disputed]


class DiskReach:
    """Tracks the storage servers that ``host`` reaches. ``changed`` is set when `answers` has urgent news."""

    def __init__(self, client: Client, tls: PoolTls, host: str) -> None:
        self.changed = asyncio.Event()
        self._client = client
        self._host = host
        self._probes = PeerProbes(client, self._compare, tls, every_s=_EVERY_S)
        self._unreachable: set[str] = set()

    def answers(self) -> dict[str, bool]:
        """Return the reachability by address, for `HostRecord.reaches`. Only a confirmed outage counts."""
        return {
            address: not seen.is_confirmed_down
            for address, seen in sorted(self._probes.observations.items())
            if seen.answered_at or seen.is_confirmed_down
        }

    def _compare(self) -> None:
        if (
            unreachable := {address for address, reached in self.answers().items() if not reached}
        ) != self._unreachable:
            self._unreachable = unreachable
            self.changed.set()

    async def run(self) -> None:
        """Probe until cancelled. Raises `ClientError` if the initial read of the store fails."""
        publishing = publish_conditions(self._client, self._host, "storage", lambda: conditions_of(self.answers()))
        await run_until_first_ends(self._probes.run(), self._follow(), publishing)

    async def _follow(self) -> None:
        targets = ProbeTargets(self._host)
        async with self._client.mirror([*_KINDS, ZONES]) as mirror:
            mirror.subscribe(functools.partial(_update, targets, mirror.current))
            while True:
                revision = mirror.revision
                self._probes.follow({server.address: address_of(server) for server in targets.servers()})
                self._compare()
                await asyncio.sleep(_EVERY_S)
                await mirror.changed(revision)


def conditions_of(reaches: Mapping[str, bool]) -> list[Condition]:
    """Keep VMs away from a host that has lost several servers and reaches at most one, which may be its own."""
    reached = sum(reaches.values())
    if reached > 1 or len(reaches) - reached < 2:
        return []
    message = "cannot reach most storage servers"
    return [Condition(kind="storage-cut-off", message=message, effect=Effect.AVOID, command="plasma cluster links")]


def _update(targets: ProbeTargets, records: Mapping[str, KeyValue], keys: Iterable[str]) -> None:
    for key in keys:
        targets.update(key, records.get(key))

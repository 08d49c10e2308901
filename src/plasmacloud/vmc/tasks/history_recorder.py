"""Stores what must outlast the records that show it: incidents, and the storage servers that are expected.

It runs beside the task tracker, on the same mirror. Nothing depends on these records but what users are shown.
"""

import asyncio
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from plasmacloud.base.logging import get_logger
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import ClientError, Leadership, Op, Txn, delete, put
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.vmc.model.incidents import INCIDENTS, Incident, RecoveryState
from plasmacloud.vmc.model.inventory import InventoryReader, View
from plasmacloud.vmc.model.known_servers import KNOWN_SERVERS, KnownServer, expected_servers
from plasmacloud.vmc.model.records import ALIVE, HOSTS, MOVES, SERVERS, Move
from plasmacloud.vmc.tasks.incidents import current_incidents

if TYPE_CHECKING:
    from plasmacloud.client import Client, Mirror

HISTORY: Final = (INCIDENTS, KNOWN_SERVERS)
_CAUSES: Final = (*HISTORY, ALIVE, HOSTS, MOVES, SERVERS)
_KINDS: Final[dict[str, Any]] = {MOVES: Move, INCIDENTS: Incident, KNOWN_SERVERS: KnownServer}
_PAUSE_S: Final = 1.0
_WRITES_PER_TXN: Final = 20

log = get_logger("history")


class HistoryRecorder:
    """Decides the writes to the history. It does no I/O."""

    def __init__(self) -> None:
        self._reader = InventoryReader()
        self._decoded: dict[str, tuple[int, Any]] = {}  # by key: the revision and the record
        self._lost_since_ns: dict[str, int] = {}
        self._is_unsettled = False

    def note(self, view: View, keys: Sequence[str], now_ns: int) -> bool:
        """Process a change of ``keys``, and return whether `writes` may have something to write."""
        for key in keys:
            if key.startswith(ALIVE) and key in view:
                self._lost_since_ns.pop(key.removeprefix(ALIVE), None)
            elif key.startswith(ALIVE):
                self._lost_since_ns[key.removeprefix(ALIVE)] = now_ns
        return self._is_unsettled or any(key.startswith(_CAUSES) for key in keys)

    def writes(self, view: View, now_ns: int) -> list[Op]:
        """Return the operations that bring the stored history up to date."""
        inventory, records = self._reader.read(view), self._records(view)
        moves: dict[str, list[Move]] = {}
        for key, move in sorted(records[MOVES].items()):
            moves.setdefault(key.removeprefix(MOVES).partition("/")[0], []).append(move)
        incidents = current_incidents(records[INCIDENTS].values(), inventory, moves, self._lost_since_ns, now_ns)
        replicas = inventory.replicas
        servers = expected_servers(
            records[KNOWN_SERVERS].values(), replicas.servers, replicas.copies.values(), inventory.hosts, now_ns
        )
        self._is_unsettled = any(
            each.way in (RecoveryState.MOVING, RecoveryState.WAITS) for it in incidents for each in it.returns
        )
        stored = records[INCIDENTS] | records[KNOWN_SERVERS]
        wanted: dict[str, msgspec.Struct] = {INCIDENTS + it.id: it for it in reversed(incidents)}
        wanted |= {it.key: it for it in servers}
        changed = (put(key, rewrite(view.get(key), it)) for key, it in wanted.items() if stored.get(key) != it)
        return [*map(delete, sorted(stored.keys() - wanted.keys())), *changed]

    def _records(self, view: View) -> dict[str, dict[str, Any]]:
        """Return the readable records by prefix and key, decoding each version once."""
        before, self._decoded, prefixes = self._decoded, {}, tuple(_KINDS)
        records: dict[str, dict[str, Any]] = {prefix: {} for prefix in _KINDS}
        for key, kv in view.items():
            if key.startswith(prefixes):
                prefix, known = next(filter(key.startswith, prefixes)), before.get(key)
                if known is None or known[0] != kv.mod_revision:
                    known = kv.mod_revision, decode_or_none(kv, _KINDS[prefix])
                self._decoded[key] = known
                if known[1] is not None:
                    records[prefix][key] = known[1]
        return records


async def record_history(client: "Client", leadership: Leadership, mirror: "Mirror") -> None:
    """Keep the history up to date until cancelled. The mirror has `HISTORY` and all records of VMs."""
    recorder, is_due = HistoryRecorder(), asyncio.Event()
    mirror.subscribe(lambda keys: is_due.set() if recorder.note(mirror.current, keys, time.time_ns()) else None)
    while await is_due.wait():
        await asyncio.sleep(_PAUSE_S)  # This leaves the store and the CPU to a failover.
        is_due.clear()
        try:
            writes = recorder.writes(mirror.current, time.time_ns())
            for first in range(0, len(writes), _WRITES_PER_TXN):
                await client.txn(Txn().when(leadership.fence).then(*writes[first : first + _WRITES_PER_TXN]))
        except ClientError as error:
            log.debug("cannot write the history; retrying", error=str(error))
            is_due.set()
        except Exception:  # The controller must keep running.
            log.error("internal error while recording the history", exc_info=True)

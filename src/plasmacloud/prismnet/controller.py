"""Reconcile OVN's northbound database with the store. This runs on every host that has a replica of the database.

There is no election to wait for. A controller's *epoch* is the store revision that it has seen, and the database
records the epoch of its last write. A controller writes only if its own epoch is not lower, in a transaction that fails
if the database has been written since it was read. A partitioned or frozen controller therefore never undoes the work
of another.

The controller on the database's leader acts first, and also repairs drift. The others step in if a change is still
pending after a delay.

A silent cluster may be a rehearsal whose routers have production's addresses, so it connects no uplink. One that is
connected already stays so, because then only the store was restored.
"""

import asyncio
import contextlib
import secrets
import time
from collections.abc import Callable
from typing import Any, Final

from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client, Mirror
from plasmacloud.common.network_model.records import DATABASES, TOPOLOGY
from plasmacloud.common.network_model.state import WANTED, NetworkState
from plasmacloud.control.silence import is_silent
from plasmacloud.prismnet.jsonrpc import JsonRpc, PreconditionFailed, as_map, select
from plasmacloud.prismnet.northbound import OPTIONS, desired_rows, uplink_cables, without_ports
from plasmacloud.prismnet.raft_status import RaftStatus
from plasmacloud.prismnet.rows import TABLES, Ref, Rows, operations

EPOCH: Final = "plasma:epoch"
_NB: Final = DATABASES["nb"]
_TURN_S: Final = 0.05
_STEP_IN_S: Final = 0.3
_DRIFT_EVERY_S: Final = 1.0
_SILENCE_EVERY_S: Final = 2.0
_TIMEOUT_S: Final = 20.0

log = get_logger("network")


class Northbound:
    """A snapshot of the northbound database. Raises `PreconditionFailed` if northd has not initialized it yet."""

    def __init__(self, tables: list[Any]) -> None:
        if not tables[0]:
            raise PreconditionFailed("the northbound database is still empty")
        self._global = tables[0][0]
        self._found = dict(zip(TABLES, tables[1:], strict=True))
        written = as_map(self._global["external_ids"]).get(EPOCH, "")
        self.epoch = int(written) if written.isdecimal() else 0

    def missing_cables(self, rows: Rows) -> set[Ref]:
        """Return the ports among ``rows`` that would connect a further uplink."""
        return uplink_cables(rows) - {
            Ref("Logical_Switch_Port", it["name"]) for it in self._found["Logical_Switch_Port"]
        }

    def transaction(self, state: NetworkState, rows: Rows, epoch: int) -> list[dict[str, Any]]:
        """Return the fenced operations that bring the database up to date, or [] if it already is."""
        changes = operations(rows, self._found)
        options, ids = as_map(self._global["options"]), self._global["external_ids"]
        if not changes and state.revision <= self.epoch <= epoch and OPTIONS.items() <= options.items():
            return []
        everything = {"table": "NB_Global", "where": []}
        fence = {
            "op": "wait",
            "timeout": 0,
            "columns": ["external_ids"],
            "until": "==",
            "rows": [{"external_ids": ids}],
        }
        marks = as_map(ids) | {EPOCH: str(epoch), "plasma:write": secrets.token_hex(8)}
        row = {"external_ids": ["map", [*marks.items()]], "nb_cfg": epoch}  # hosts report the nb_cfg they applied
        tuned = [["options", "delete", ["set", [*OPTIONS]]], ["options", "insert", ["map", [*OPTIONS.items()]]]]
        own = (fence, {"op": "update", "row": row}, {"op": "mutate", "mutations": tuned})
        return [*(everything | each for each in own), *changes]


async def read_northbound(database: JsonRpc) -> Northbound:
    """Read a snapshot of the northbound database. Raises `OvnError`."""
    return Northbound(await database.transact(_NB, *map(select, ("NB_Global", *TABLES)), timeout=_TIMEOUT_S))


class Controller:
    """The northbound reconciler. ``database`` and ``status`` refer to this host's database server."""

    def __init__(self, client: Client, database: JsonRpc, status: Callable[[], RaftStatus]) -> None:
        self._client = client
        self._database = database
        self._status = status
        self._withholds_uplinks = False

    async def run(self) -> None:
        """Reconcile for as long as the database has a leader. After a `PlasmaError`, call it again."""
        if not self._status().leader:
            return
        async with self._client.mirror(WANTED) as mirror:
            done: object = None
            index, looked_s = "", 0.0
            while (status := self._status()).leader:
                drifted = status.leads and status.log != index and time.monotonic() > looked_s + _DRIFT_EVERY_S
                may_resume = self._withholds_uplinks and time.monotonic() > looked_s + _SILENCE_EVERY_S
                if mirror.view is not done or drifted or may_resume:
                    if not status.leads:
                        await asyncio.sleep(_STEP_IN_S)
                    view = mirror.view
                    with contextlib.suppress(PreconditionFailed):
                        if await self.reconcile(mirror):
                            done, index, looked_s = view, status.log, time.monotonic()
                await mirror.changed(mirror.revision, _TURN_S)

    async def reconcile(self, mirror: Mirror) -> bool:
        """Reconcile once. Return False if this host's view of the store is stale. Raises `PlasmaError`."""
        found = await read_northbound(self._database)
        if mirror.revision < found.epoch:
            # An epoch beyond the store's current revision was written before the store was restored.
            newest = (await self._client.get(TOPOLOGY, count_only=True)).header.revision
            if not await mirror.reached(newest, _DRIFT_EVERY_S):
                return False
        epoch, state = mirror.revision, NetworkState(mirror.view)
        rows = await asyncio.to_thread(desired_rows, state)
        cables = found.missing_cables(rows)
        self._withholds_uplinks = bool(cables) and await is_silent(self._client)
        if self._withholds_uplinks:
            rows = without_ports(rows, cables)
        if transaction := await asyncio.to_thread(found.transaction, state, rows, epoch):
            await self._database.transact(_NB, *transaction, timeout=_TIMEOUT_S)
            tables = sorted({each["table"] for each in transaction} - {"NB_Global"})
            what = "applied a change" if state.revision > found.epoch else "repaired drift or applied a deletion"
            log.info(f"{what} in the northbound database", epoch=epoch, tables=",".join(tables))
        return True

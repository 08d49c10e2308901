"""Makes the northbound database what the store says, on each host that has a copy of it.

There is no election to wait for. A controller's *epoch* is the revision of the store that it has seen, and the
database keeps the epoch of its last write. A controller writes only if its own is not lower, in a transaction that
fails if anybody has written since it looked. So one that is cut off or frozen never undoes what another has done.

The controller beside the database's leader goes first, and mends drift. The others step in if a change has waited.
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
from plasmacloud.prismnet.jsonrpc import JsonRpc, NotNow, as_map, select
from plasmacloud.prismnet.northbound import OPTIONS, wanted_rows
from plasmacloud.prismnet.raft_status import RaftStatus
from plasmacloud.prismnet.rows import TABLES, operations

EPOCH: Final = "plasma:epoch"
_NB: Final = DATABASES["nb"]
_TURN_S: Final = 0.05
_STEP_IN_S: Final = 0.3
_DRIFT_EVERY_S: Final = 1.0
_TIMEOUT_S: Final = 20.0

log = get_logger("network")


class Northbound:
    """The database as of one moment. Raises `NotNow` if northd has not begun it yet."""

    def __init__(self, tables: list[Any]) -> None:
        if not tables[0]:
            raise NotNow("the northbound database is still empty")
        self._global = tables[0][0]
        self._found = dict(zip(TABLES, tables[1:], strict=True))
        written = as_map(self._global["external_ids"]).get(EPOCH, "")
        self.epoch = int(written) if written.isdecimal() else 0

    def transaction(self, state: NetworkState, epoch: int) -> list[dict[str, Any]]:
        """Fenced. Empty: all is as it should be."""
        changes = operations(wanted_rows(state), self._found)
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
        row = {"external_ids": ["map", [*marks.items()]], "nb_cfg": epoch}  # hosts report which nb_cfg they obey
        tuned = [["options", "delete", ["set", [*OPTIONS]]], ["options", "insert", ["map", [*OPTIONS.items()]]]]
        own = (fence, {"op": "update", "row": row}, {"op": "mutate", "mutations": tuned})
        return [*(everything | each for each in own), *changes]


async def read_northbound(database: JsonRpc) -> Northbound:
    """Raises `OvnError`."""
    return Northbound(await database.transact(_NB, *map(select, ("NB_Global", *TABLES)), timeout=_TIMEOUT_S))


class Controller:
    """``database``, ``status``: of this host's server."""

    def __init__(self, client: Client, database: JsonRpc, status: Callable[[], RaftStatus]) -> None:
        self._client = client
        self._database = database
        self._status = status

    async def run(self) -> None:
        """As long as the database has a leader. Raises `PlasmaError`: run it again."""
        if not self._status().leader:
            return
        async with self._client.mirror(WANTED) as mirror:
            done: object = None
            index, looked_s = "", 0.0
            while (status := self._status()).leader:
                drifted = status.leads and status.log != index and time.monotonic() > looked_s + _DRIFT_EVERY_S
                if mirror.view is not done or drifted:
                    if not status.leads:
                        await asyncio.sleep(_STEP_IN_S)
                    view = mirror.view
                    with contextlib.suppress(NotNow):
                        if await self.reconcile(mirror):
                            done, index, looked_s = view, status.log, time.monotonic()
                await mirror.changed(mirror.revision, _TURN_S)

    async def reconcile(self, mirror: Mirror) -> bool:
        """Once. False: this host is behind another one. Raises `PlasmaError`."""
        found = await read_northbound(self._database)
        if mirror.revision < found.epoch:
            # An epoch that the store has not reached even now is from before the store was restored.
            newest = (await self._client.get(TOPOLOGY, count_only=True)).header.revision
            if not await mirror.reached(newest, _DRIFT_EVERY_S):
                return False
        epoch, state = mirror.revision, NetworkState(mirror.view)
        if transaction := await asyncio.to_thread(found.transaction, state, epoch):
            await self._database.transact(_NB, *transaction, timeout=_TIMEOUT_S)
            tables = sorted({each["table"] for each in transaction} - {"NB_Global"})
            what = "a change is" if state.revision > found.epoch else "drift is mended, or something has ended,"
            log.info(f"{what} in the northbound database", epoch=epoch, tables=",".join(tables))
        return True

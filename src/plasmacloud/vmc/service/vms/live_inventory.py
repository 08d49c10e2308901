"""The one mirror from which a server answers all its requests about hosts, VMs and disks.

Reads stay linearizable. Each begins with a small read of the store, and waits until the mirror has reached that
revision, so a caller sees every earlier write, even one through another server. If the mirror lags, the request reads
the store instead. The first request opens the mirror, so a server that is not used receives no changes.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from plasmacloud.client import RangeResult, Txn, get
from plasmacloud.client.errors import Compacted, RequestRefused
from plasmacloud.client.ops import Get
from plasmacloud.common.network_model.state import reading_with
from plasmacloud.control.partitioned_view import PartitionedView, select_records
from plasmacloud.rpc.status import StatusCode
from plasmacloud.vmc.model import ec2_keys, replica_status
from plasmacloud.vmc.model.image_catalog import IMAGES
from plasmacloud.vmc.model.inventory import PREFIXES, Inventory, InventoryReader, View
from plasmacloud.vmc.model.known_servers import KNOWN_SERVERS
from plasmacloud.vmc.model.records import COPIES, PREFIX
from plasmacloud.vmc.model.replica_status import ReplicaStatus, replica_status_in
from plasmacloud.vmc.model.snapshots import SNAPSHOTS

if TYPE_CHECKING:
    from plasmacloud.client import Client, Mirror

_DECODED: Final = (*PREFIXES, *replica_status.PREFIXES)
_RAW: Final = (*_DECODED, SNAPSHOTS, KNOWN_SERVERS)
_MIRRORED: Final = (*_RAW, IMAGES, ec2_keys.PREFIX)
_LAG_S: Final = 3.0


class ClusterRecords(NamedTuple):
    """The cluster at one revision. ``view`` has at least the further keys that were asked for."""

    inventory: Inventory
    replicas: ReplicaStatus
    view: View


class LiveInventory:
    """Decodes the changes of a mirror when they are needed."""

    def __init__(self, mirror: "Mirror") -> None:
        self.mirror = mirror
        self._reader = InventoryReader()
        self._changed: set[str] = set()
        self._stored = PartitionedView.empty(_MIRRORED)
        self._server_keys: set[str] = set()
        self._replicas = ReplicaStatus({}, {})
        mirror.subscribe(self._note)

    def _note(self, keys: Sequence[str]) -> None:
        self._changed.update(keys)
        if len(self._changed) > 2 * len(self.mirror.current):  # Deleted keys must not pile up between requests.
            self.current()

    def current(self) -> ClusterRecords:
        """Return what the mirror shows. The view has all its keys."""
        changed, self._changed, mirrored = self._changed, set(), self.mirror.current
        records = {key: mirrored.get(key) for key in changed}
        self._stored = self._stored.after(records)
        inventory = self._reader.update({key: kv for key, kv in records.items() if kv is not None}, changed)
        if of_replicas := {key for key in changed if key.startswith(replica_status.PREFIXES)}:
            keys = self._server_keys | of_replicas
            self._server_keys = {key for key in keys if key in self._stored and not key.startswith(COPIES)}
            servers = replica_status_in({key: self._stored[key] for key in sorted(self._server_keys)})
            self._replicas = replace(servers, copies=inventory.replicas.copies)
        return ClusterRecords(inventory, self._replicas, self._stored)


class _SharedMirror:
    def __init__(self, client: "Client", stack: contextlib.AsyncExitStack, *, needs_watch: bool) -> None:
        self._client, self._stack, self._needs_watch = client, stack, needs_watch
        self._opening = asyncio.Lock()
        self.bypass = asyncio.Lock()
        """Complete reads take turns, because a mirror lags when the store is already slow."""
        self.is_refused = False
        self._live: LiveInventory | None = None

    async def catch_up(self, reads: Sequence[Get]) -> tuple[LiveInventory, int, View] | None:
        """Return the mirror, once it has reached the revision of these reads, and their result. None if it lags."""
        rollbacks, shown = (self._live.mirror.rollbacks, self._live.mirror.revision) if self._live else (0, 0)
        revision, view = await _read(self._client, reads or [get(PREFIX)])
        async with self._opening:
            self.is_refused |= self._needs_watch and self._live is not None and self._live.mirror.is_polling
            if self.is_refused:
                return None
            if self._live is None:
                try:
                    mirror = await self._stack.enter_async_context(self._client.mirror(_MIRRORED))
                except RequestRefused as error:  # A user of the store may have access to only some of the keys.
                    self.is_refused = error.code is StatusCode.PERMISSION_DENIED
                    return None
                self._live = LiveInventory(mirror)
        if revision < shown:  # The store was restored. This makes the mirror load its keys again.
            self._client.timeline.report(rollbacks, shown)
        return (self._live, revision, view) if await self._live.mirror.reached(revision, _LAG_S) else None


_SHARED: Final["dict[Client, _SharedMirror]"] = {}


@contextlib.asynccontextmanager
async def share_mirror(client: "Client", *, needs_watch: bool = False) -> AsyncIterator[None]:
    """Answer this client's `read_cluster` and `follow_inventory` from one mirror, for the duration of the block.

    ``needs_watch`` is for a command that reads after each of its writes. It reads the store if the mirror has to poll.
    A server also takes the VMs in the state of the networks from the mirror, which would not repay a single command.
    """
    async with contextlib.AsyncExitStack() as stack:
        if not needs_watch:
            stack.enter_context(reading_with(client, read_records))
        _SHARED[client] = _SharedMirror(client, stack, needs_watch=needs_watch)
        try:
            yield
        finally:
            del _SHARED[client]


async def read_cluster(client: "Client", *reads: Get, raw: bool = False) -> ClusterRecords:
    """Read hosts, VMs, replicas and further keys at one revision. Raises `ClientError`.

    With ``raw``, the view also has the stored records of hosts, VMs, replicas and snapshots.
    """
    further = _beyond(_MIRRORED, reads) if raw else reads
    if client in _SHARED and (caught_up := await _SHARED[client].catch_up(further)):
        live, revision, view = caught_up
        shown, (inventory, replicas, stored) = live.mirror.revision, live.current()
        with contextlib.suppress(Compacted):
            if further and shown > revision:
                _, view = await _read(client, [replace(each, revision=shown) for each in further])
            if raw:
                assert isinstance(stored, PartitionedView)
                view = stored.after({key: kv for key, kv in view.items() if not key.startswith(_MIRRORED)})
            return ClusterRecords(inventory, replicas, view)
    prefixes, further = (_RAW, _beyond(_RAW, reads)) if raw else (_DECODED, reads)
    async with _SHARED[client].bypass if client in _SHARED else contextlib.nullcontext():
        _, view = await _read(client, [*(get(it, prefix=True) for it in prefixes), *further])
    inventory = InventoryReader().read(view)
    servers = replica_status_in({key: kv for key, kv in view.items() if not key.startswith(COPIES)})
    return ClusterRecords(inventory, replace(servers, copies=inventory.replicas.copies), view)


async def read_records(client: "Client", *prefixes: str, keys: Sequence[str] = ()) -> View:
    """Read the stored records below some prefixes, and single keys, at one revision. Raises `ClientError`.

    The result is sorted by key.
    """
    return select_records(await read_view(client, *prefixes, keys=keys), prefixes, keys)


async def read_view(client: "Client", *prefixes: str, keys: Sequence[str] = ()) -> View:
    """Like `read_records`, but copy and sort nothing. The view may have further keys."""
    reads = [*(get(prefix, prefix=True) for prefix in prefixes), *map(get, keys)]
    if client in _SHARED and not _SHARED[client].is_refused and len(_beyond(_MIRRORED, reads)) < len(reads):
        return (await read_cluster(client, *reads, raw=True)).view
    return (await _read(client, reads))[1]


@contextlib.asynccontextmanager
async def follow_inventory(client: "Client", *further: str) -> AsyncIterator[LiveInventory]:
    """Follow hosts and VMs, and ``further`` prefixes, beginning with every write so far. Raises `ClientError`."""
    is_covered = all(prefix.startswith(_MIRRORED) for prefix in further)
    if client in _SHARED and is_covered and (caught_up := await _SHARED[client].catch_up(())):
        yield caught_up[0]
    else:
        async with client.mirror((*PREFIXES, *further)) as mirror:
            yield LiveInventory(mirror)


def _beyond(prefixes: tuple[str, ...], reads: Sequence[Get]) -> Sequence[Get]:
    """Return the reads, each of a key or a prefix, that these prefixes do not cover."""
    return [each for each in reads if not each.key.decode(errors="surrogateescape").startswith(prefixes)]


async def _read(client: "Client", reads: Sequence[Get]) -> tuple[int, View]:
    answer = await client.txn(Txn().then(*reads))
    stored = (kv for result in answer.responses if isinstance(result, RangeResult) for kv in result)
    return answer.header.revision, {kv.key.decode(errors="surrogateescape"): kv for kv in stored}

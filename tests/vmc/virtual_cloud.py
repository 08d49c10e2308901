"""A stopped VM with a replicated disk in a `VirtualClient`, and a way to change it at every step of a request."""

import contextlib
import itertools
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.release_levels import LEVEL
from plasmacloud.control.cluster_level import LEVEL_KEY
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.bad_blocks import BadBlocks
from plasmacloud.vmc.model.hardware import NEWEST
from plasmacloud.vmc.model.records import ImageServer, Owner, Phase, VmSpec, Volume
from plasmacloud.vmc.model.snapshots import Snapshot
from plasmacloud.vmc.model.storage_records import Copies, DiskServer, Export, PoolRecord
from plasmacloud.vmc.storage.shared.images import protocol, rounds
from support.memory_store import VirtualClient
from support.virtual_time import listen

UUID, SIZE = "01234567-89ab-4def-8123-456789abcdef", 1 << 20
SIZES = {"": SIZE, "data": SIZE}
SPEC = VmSpec(
    name="web",
    uuid=UUID,
    image="ticker",
    running=False,
    hardware=NEWEST,
    volumes=(Volume(name="data", size_bytes=SIZE),),
)
OWNER = Owner(uuid=UUID, generation=2, phase=Phase.STOPPED)
EXPORT = Export(uuid=UUID, generation=2, name="")
COPIES = Copies(
    vm="web",
    uuid=UUID,
    pool="default",
    epoch=1,
    server="a",
    replica="b",
    in_sync=True,
    holders=("a", "b"),
    size_bytes=SIZE,
    volumes={"data": SIZE},
)
SNAPSHOT = Snapshot(
    id="0" * 16, name="nightly", uuid=UUID, disk=SPEC.disk, pool="default", taker="a", sizes=SIZES, holders=("a", "b")
)
SPEC_KEY, OWNER_KEY, EXPORT_KEY = (prefix + "web" for prefix in (records.VMS, records.OWNERS, records.EXPORTS))
COPIES_KEY = records.COPIES + SPEC.disk


class VirtualCloud(VirtualClient):
    """The servers a and b of the pool default, and c and d of the pool fast, accept every request by default."""

    def __init__(self, *changes):
        super().__init__({LEVEL_KEY: LEVEL, SPEC_KEY: SPEC, OWNER_KEY: OWNER, EXPORT_KEY: EXPORT, COPIES_KEY: COPIES})
        self.refusing, self.snapshot_holders, self.sizes = "", ("a", "b"), SIZES
        self.standby, self.calls = rounds.Contents(SIZES), []
        for pool, servers in (("default", "ab"), ("fast", "cd")):
            self.write(records.POOLS + pool, PoolRecord(name=pool, address="", images=("ticker",)))
            for name in servers:
                server = DiskServer(name=name, pool=pool, address=f"{name}:1", host=name)
                self.write(f"{records.SERVERS}{pool}/{name}", records.encode_record(server))
                self.write(
                    f"{records.IMAGE_SERVERS}{pool}/{name}", ImageServer(pool=pool, address=f"{name}:2", server=name)
                )
                listen(f"{name}:2", lambda *streams, name=name: self._serve(name, *streams))
        for change in changes:
            change(self)

    @property
    def spec(self):
        return self.read(SPEC_KEY, VmSpec)

    async def _serve(self, name, reader, writer):
        async for line in reader:
            request = msgspec.json.decode(line, type=protocol.Request | protocol.ListExtents | protocol.WriteExtents)
            self.calls.append(request)
            answer = protocol.Answer(sizes=self.sizes, problem="no space" if name in self.refusing else "")
            if isinstance(request, protocol.ListBadBlocks):
                report = BadBlocks(ranges=[], servers=(name,), bad=0, doubtful=0, unverified=0, resolved=0)
                answer = msgspec.structs.replace(answer, bad_blocks=report)
            writer.write(msgspec.json.encode(answer) + b"\n")
            if isinstance(request, protocol.TakeSnapshot):
                taken = msgspec.structs.replace(
                    SNAPSHOT, id=request.id, name=request.name, holders=self.snapshot_holders
                )
                self.write(taken.key, taken)
                writer.write(b"{}\n")
            while isinstance(request, protocol.ReceiveRounds):
                frame = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
                self.calls.append(msgspec.msgpack.decode(frame, type=rounds.Call))
                reply = msgspec.msgpack.encode(self.standby)
                writer.write(len(reply).to_bytes(4) + reply)

    def has_received(self, kind):
        return any(isinstance(call, kind) for call in self.calls)


def write(key, record):
    return lambda cloud: cloud.write(key, record)


def edit(key, **fields):
    return lambda cloud: cloud.edit(key, **fields)


def erase(*keys):
    return lambda cloud: [cloud.erase(key) for key in keys]


def both(*changes):
    return lambda cloud: [change(cloud) for change in changes]


def servers(**behaviour):
    return lambda cloud: [setattr(cloud, *each) for each in behaviour.items()]


class Guarded(NamedTuple):
    """A request that has ``effect`` after the changes in ``setup``, unless one of the named obstacles is in its way."""

    request: Callable
    effect: Callable
    setup: tuple = ()
    before: dict = {}  # noqa: RUF012 - obstacles that count if they precede the request
    until_commit: dict = {}  # noqa: RUF012 - obstacles that count at any moment before the effect

    async def check(self):
        await self.request(cloud := VirtualCloud(*self.setup))
        assert self.effect(cloud), "the request has no effect even without an obstacle"
        for name, obstacle in self.before.items():
            assert not await self._has_effect(VirtualCloud(*self.setup, obstacle)), f"it ignores: {name}"
        for name, obstacle in self.until_commit.items():
            for step in itertools.count():
                cloud = VirtualCloud(*self.setup)
                pending = self._schedule(cloud, obstacle, step)
                has_effect = await self._has_effect(cloud)
                if pending:
                    assert step, "the effect precedes the request"
                    break
                assert not has_effect, f"after {step} calls to the store, it ignores: {name}"

    def _schedule(self, cloud, obstacle, step):
        """Apply the obstacle before that call to the store, unless the effect has occurred. Return what is pending."""
        pending, calls = [obstacle], itertools.count()

        def before_request(_txn):
            if next(calls) == step and not self.effect(cloud):
                pending.pop()(cloud)

        cloud.before_request = before_request
        return pending

    async def _has_effect(self, cloud):
        with contextlib.suppress(PlasmaError):
            await self.request(cloud)
        return self.effect(cloud)

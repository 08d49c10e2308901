"""FlareDB's real router, writer and regions in one process, with dictionaries in place of ChainFire and Raft."""

import asyncio
import itertools
from collections import defaultdict

import msgspec
import numpy as np
from promql_script import empty_region

from plasmacloud.client import ClientError, KeyValue
from plasmacloud.flaredb import records
from plasmacloud.flaredb.labels import SLOTS
from plasmacloud.flaredb.node.peers import StoreCall
from plasmacloud.flaredb.node.rollup_coverage import RollupCoverage
from plasmacloud.flaredb.node.router import RegionRouter
from plasmacloud.flaredb.node.sample_writer import SampleWriter
from plasmacloud.flaredb.operations import create_tenant, update_tenant
from plasmacloud.flaredb.promql.engine import Evaluation
from plasmacloud.flaredb.storage.samples import make_batch
from support.wait import DEADLINE_S

NOW_HOUR = 100


class Result(list):
    succeeded = True

    @property
    def kvs(self):
        return self

    @property
    def first(self):
        return self[0] if self else None


def region(number, first=0, end=SLOTS):
    members = (number << records.STORE_BITS | 1,)
    return records.Region(id=number, first=first, end=end, founders=members, members=members)


class MemoryStore:
    """A store that is also its own ChainFire client, mirror and links. It shares all data with ``peer``."""

    own = 1

    def __init__(self, peer=None):
        self.shared = peer.shared if peer else ({}, defaultdict(empty_region), itertools.count(1))
        self.records, self.regions, self.indexes = self.shared
        self.links = self.mirror = self
        self.stale_map = None  # the last map that it received, while it is cut off from ChainFire
        self.learned = []
        self.router = RegionRouter(self, self)
        self.writer = SampleWriter(self, self.router)

    @property
    def map(self):
        return records.RegionMap(self.stale_map.view if self.stale_map else dict(self.records), self.learned)

    def learn(self, descriptor):
        self.learned.append(descriptor)

    async def reached(self, revision, timeout_s):
        return True

    async def call(self, store, method, head, body=b"", *, timeout_s):
        if method is StoreCall.EXTENT:
            return msgspec.msgpack.encode(self.regions[msgspec.msgpack.decode(head)[0]].extent()), b""
        return b"", self.regions[msgspec.msgpack.decode(head)[0]].apply(next(self.indexes), body)

    async def select(self, member, selection):
        return self.regions[member].view().select(selection)

    async def get(self, key, prefix=False, **_):
        if self.stale_map:
            raise ClientError("ChainFire is unreachable")
        return Result(each for name, each in self.records.items() if name == key or (prefix and name.startswith(key)))

    async def scan(self, key, prefix):
        for each in await self.get(key, prefix):
            yield each

    async def put(self, key, value):
        self.records[key] = KeyValue(key.encode(), value.encode() if isinstance(value, str) else value, 1, 1, 1, 0)

    async def delete(self, key):
        self.records.pop(key if isinstance(key, str) else key.decode(), None)

    async def txn(self, txn):
        for each in txn.success:
            await (self.put(each.key.decode(), each.value) if hasattr(each, "value") else self.delete(each.key))
        return Result()

    async def create(self, *names, epoch=0):
        await self.put(f"{records.STORES}1", msgspec.json.encode(records.MetricsStore(id=1, name="n", hour=NOW_HOUR)))
        for number, name in enumerate(names, 1):
            await create_tenant(
                self, records.Tenant(name=name, copies=1, last_wins=True, regions=(region(number),), epoch=epoch)
            )
        return self

    async def change(self, name, **settings):
        await update_tenant(self, name, lambda tenant: msgspec.structs.replace(tenant, **settings))

    async def write(self, name, samples):
        assert not (await self.writer.write(name, make_batch(samples))).refusal

    async def query(self, name, query, at_ms):
        """Return the values of an instant query by series key, and its warnings."""
        loop = asyncio.get_running_loop()

        def select(tenant, selection):
            return asyncio.run_coroutine_threadsafe(self.router.select(tenant, selection), loop).result(DEADLINE_S)

        source = await RollupCoverage(self.router).source(name, select)
        evaluation = Evaluation(source, np.array([at_ms]), timeout_s=DEADLINE_S)
        vector = await asyncio.to_thread(evaluation.run, query)
        return dict(zip(vector.keys, vector.values[:, 0].tolist(), strict=True)), " ".join(evaluation.context.warnings)

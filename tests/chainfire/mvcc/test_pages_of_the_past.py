"""A limited range at a past revision reports the total count without scanning the whole range."""

import random

import pytest

from plasmacloud.chainfire.mvcc.store import MvccStore
from plasmacloud.rpc.proto.rpc_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse
from plasmacloud.sim.runtime.store import EmptyRecordStore


def key(number):
    return b"%05d" % number


def filled(keys):
    store = MvccStore(EmptyRecordStore(), cluster_id=1, member_id=1)
    for number in range(keys):
        store.put(PutRequest(key=key(number)))
    return store


def test_a_page_at_a_past_revision_is_counted_without_a_full_scan():
    store = filled(5000)
    query = store.open_range(RangeRequest(key=b"\0", range_end=b"\0", limit=10, revision=store.revision - 20))
    assert query.step(100)
    assert RangeResponse.FromString(query.body()).count == 4980


@pytest.mark.parametrize("seed", range(40))
def test_a_page_at_a_past_revision_is_isolated_from_writes_and_compactions(seed):
    def writes():
        while True:
            first = rng.randrange(450)
            store.put(PutRequest(key=key(first + 1)))
            yield
            end = key(first + rng.choice((1, 1, 3, 9, 9, 200)))
            yield from store.delete_range_work(DeleteRangeRequest(key=key(first), range_end=end))

    rng, store = random.Random(seed), filled(400)
    store.chunk_keys = rng.choice((2, 100))
    request = RangeRequest(key=key(50), range_end=rng.choice((key(350), b"\0")), limit=7, sort_order=rng.randrange(3))
    then, request.revision, writing = RangeResponse.FromString(store.range(request)), store.revision, writes()
    for _ in range(rng.randrange(1, 30)):
        next(writing)
    query = store.open_range(request)
    store.compact(CompactionRequest(revision=store.revision))
    while not query.step(5):
        next(writing)
        store.compact_step()
    found = RangeResponse.FromString(query.body())
    assert (found.kvs, found.count, found.more) == (then.kvs, then.count, then.more)

"""The real transfer, against regions in memory and a receiver with the ordering rules of Prometheus."""

import asyncio
import random
from collections import defaultdict
from unittest import mock

import msgspec
import pytest
from memory_flaredb import MemoryStore, region

from plasmacloud.flaredb.errors import RegionUnavailable
from plasmacloud.flaredb.groups.group_log import GroupLog, GroupState
from plasmacloud.flaredb.labels import SLOTS, make_key
from plasmacloud.flaredb.node.peers import StoreCall
from plasmacloud.flaredb.sites import changes, tenant_forwarder, transfer
from plasmacloud.flaredb.sites.delivery import Delivery
from plasmacloud.flaredb.sites.roles import SiteRecord, Term
from plasmacloud.flaredb.sites.sample_sets import digest, match
from plasmacloud.flaredb.sites.state import ForwardState, Refusal
from plasmacloud.flaredb.storage.samples import STALE, make_batch, union
from plasmacloud.raft_storage.entry import EntryKind
from plasmacloud.raft_storage.entry_codec import make_entry

HOUR_MS = 3_600_000
KEYS = [make_key({"__name__": "load", "n": str(n * 7)}) for n in range(6)]


def series_set(samples):
    return union([make_batch(samples)], last_wins=True)


class LoggedStore(MemoryStore):
    def __init__(self):
        super().__init__()
        self.logs = defaultdict(lambda: GroupLog(GroupState(sequence=0, applied=1)))

    async def call(self, store, method, head, body=b"", *, timeout_s):
        member, *since = msgspec.msgpack.decode(head)
        data, log = self.regions[member], self.logs[member]
        if method is StoreCall.CHANGES:
            return b"", msgspec.msgpack.encode(await changes.read_changes(data, log, *since, log.last_index()))
        log.append([make_entry(1, log.last_index() + 1, EntryKind.COMMANDS, body)])
        return b"", data.apply(log.last_index(), body)


class StrictReceiver:
    """Refuses a whole request if any sample is out of order or negative, and may lose its answers."""

    site, is_prometheus = None, True

    def __init__(self, loses_answer=lambda: False):
        self.stored, self.newest, self.loses_answer = {}, {}, loses_answer

    async def send(self, samples, term):
        rows = {(key, int(at)): value for key, *columns in samples.each() for at, value in zip(*columns, strict=True)}
        floor = max(self.newest.values(), default=0) - HOUR_MS
        if any(value < 0 or at <= max(floor, self.newest.get(key, 0)) for (key, at), value in rows.items()):
            return Refusal(reason="no", samples=len(rows), first_ms=samples.times.min(), last_ms=samples.times.max())
        self.stored |= rows
        self.newest.update(rows.keys())
        if self.loses_answer():
            raise RegionUnavailable("timed out")
        return None

    async def read_series(self, keys, start, end):
        return series_set((key, at, value) for (key, at), value in self.stored.items() if start <= at <= end)

    def as_read(self, samples):
        return samples


@pytest.mark.parametrize("seed", range(4))
def test_nothing_is_refused_despite_backlogs_splits_trimmed_logs_and_lost_answers(seed, monkeypatch):
    monkeypatch.setattr(changes, "_PAGE_SAMPLES", 12)
    monkeypatch.setattr(transfer, "_PAGE_SAMPLES", 130)
    rng, written = random.Random(seed), {}
    receiver = StrictReceiver(lambda: rng.random() < 0.05)

    async def run():
        store = await LoggedStore().create("a")
        reader, state, now_ms, split_at = transfer.Transfer(store.router), ForwardState(), 0, rng.randrange(8)
        for step in range(500):
            if step == split_at:
                await store.change("a", regions=(region(1, 0, SLOTS // 2), region(2, SLOTS // 2)))
            for _ in range(rng.choice([0, 1, 1, 12]) if step < 16 else 0):
                now_ms += rng.choice([15_000, HOUR_MS // 3, 2 * HOUR_MS])
                samples = [(key, now_ms, rng.random()) for key in rng.sample(KEYS, 4)]
                await store.write("a", samples)
                written.update({(key, at_ms): value for key, at_ms, value in samples})
            for log in store.logs.values():
                if rng.random() < 0.1:
                    log.trim(log.last_index(), 0)
            delivery = Delivery(receiver, Term())
            try:
                state, complete = await reader.step(store.router.tenant("a"), state, delivery)
            except RegionUnavailable:
                continue
            state = msgspec.structs.replace(state, newest_ms=max(state.newest_ms, delivery.newest_ms))
            assert not delivery.refusals
            assert not complete or receiver.stored == written
            if complete and step >= 16:
                return
        pytest.fail("the transfer did not finish")

    asyncio.run(run())


def test_invalid_samples_do_not_take_the_rest_of_their_request_with_them():
    samples = [(key, at, -1.0 if key == KEYS[2] and at % 9 == 0 else 1.0) for key in KEYS for at in range(1, 30)]
    delivery = Delivery(receiver := StrictReceiver(), Term())
    asyncio.run(delivery.send(series_set(samples)))
    assert receiver.stored == {(key, at): value for key, at, value in samples if value > 0}
    assert sum(each.samples for each in delivery.refusals) == 3


@pytest.mark.parametrize(("ours", "theirs"), [(0.0, -0.0), (STALE, float("nan")), (b"one", b"two"), (b"one", 1.0)])
def test_values_are_compared_bit_for_bit_in_any_order_of_series(ours, theirs):
    common = (KEYS[1], 1, b"histogram")
    here = series_set([(KEYS[0], 1, ours), common])
    same, other = (series_set([common, (KEYS[0], 1, value)]) for value in (ours, theirs))
    assert digest(here) == digest(same) != digest(other)
    assert [mask.sum() for mask in (*match(here, same), *match(here, other))] == [0, 0, 0, 0, 1, 0]


def test_any_number_of_reasons_is_counted_in_a_bounded_record():
    state = ForwardState()
    for length in range(100):
        state = state.with_refusal(Refusal(reason="x" * length, samples=2, first_ms=0, last_ms=0))
    assert (len(state.refusals), sum(each.samples for each in state.refusals)) == (21, 200)


@pytest.mark.parametrize("term", [Term(), Term(5, 1)])
def test_a_restored_tenant_is_on_hold_until_the_next_promotion_even_if_it_was_promoted_before(term):
    link = mock.Mock(state=ForwardState(term=term, source=1, destination=2), tenant=mock.Mock(identity=3))
    link.state = tenant_forwarder._initial_state(link, SiteRecord())  # The restored record predates the promotion.
    assert link.state.newer_destination == 2
    assert tenant_forwarder._initial_state(link, SiteRecord(term=Term(6, 3))).newer_destination == 0

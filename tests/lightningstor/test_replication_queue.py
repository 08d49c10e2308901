"""The order in which a bucket's changes are sent."""

import asyncio
import itertools
import random
from unittest import mock

import pytest

from plasmacloud.common.s3_protocol.client import S3Failed
from plasmacloud.lightningstor.records import Version, outbox_key
from plasmacloud.lightningstor.sites.outbox import Pending
from plasmacloud.lightningstor.sites.queue import Lane, QueuedKey, ReplicationQueue, upload_lane
from plasmacloud.lightningstor.sites.sender import ObjectSender
from plasmacloud.lightningstor.sites.workers import OutboxWorkers

LARGE = 1 << 30


class Sites:
    """Two buckets and the queue between them. An object's content is its size."""

    def __init__(self, **objects):
        self.source, self.replica, self.queue = dict(objects), dict(objects), ReplicationQueue()
        self.revision, self.in_flight = 0, {}

    def write(self, **objects):
        for key, size in objects.items():
            self.source[key], self.revision = size, self.revision + 1
            self.queue.add(QueuedKey(key, self.revision, self.revision, self.revision))

    def start(self, now_s=0):
        while entries := self.queue.take(now_s):
            for entry in entries:
                assert entry.key not in self.in_flight
                size = self.source[entry.key]
                if (lane := Lane.DELETION if size is None else upload_lane(size)) is entry.lane:
                    self.in_flight[entry.key] = entry, size
                else:
                    self.queue.move(entry, lane)
        return set(self.in_flight)

    def deliver(self, key):
        entry, self.replica[key] = self.in_flight.pop(key)
        self.queue.finish(entry)

    def refuse(self, key, until_s):
        self.queue.retry(self.in_flight.pop(key)[0], until_s)


def test_small_objects_and_wal_segments_pass_any_number_of_large_ones():
    sites = Sites()
    sites.write(**{f"base{number}": LARGE for number in range(50)}, wal=16 << 20, note=1)
    assert sites.start() > {"wal", "note", "base0"}


def test_deletions_wait_for_a_refused_upload_and_for_each_other_but_not_for_later_uploads():
    sites = Sites(index=1, pack=1)
    sites.write(new=LARGE, index=None, pack=None, later=LARGE)
    assert sites.start() == {"new", "later"}
    sites.refuse("new", until_s=5)
    assert (sites.start(4), sites.queue.oldest_ms) == ({"later"}, 1)
    for key in ("new", "index", "pack"):
        assert sites.start(5) == {key, "later"}
        sites.deliver(key)
    assert sites.queue.oldest_ms == 4


def test_a_full_drive_gets_ever_more_early_deletions_but_only_after_the_last_ones_have_left_its_trash():
    sites, left = Sites(**dict.fromkeys("abcdefgh", 1)), {}
    sites.write(new=LARGE, **dict.fromkeys("abcdefgh"))
    for now_s in range(0, 2000, 60):
        assert sites.start(now_s) == {"new"}
        sites.queue.make_space(sites.in_flight.pop("new")[0], now_s, 600)
        sites.write(later=1)
        while deletions := sites.start(now_s):
            sites.deliver(*deletions)
            left[now_s] = "".join(key for key, size in sites.replica.items() if size)
    assert left == {600: "bcdefgh", 1200: "defgh", 1800: "h"}


def test_a_key_that_always_changes_holds_back_neither_deletions_nor_the_lag():
    sites = Sites(old=1)
    sites.write(hot=1, old=None)
    sites.start()
    sites.write(hot=2)
    sites.deliver("hot")
    assert (sites.start(), sites.queue.oldest_ms) == ({"hot", "old"}, 2)


@pytest.mark.parametrize("is_refused", [False, True])
@pytest.mark.parametrize(("first", "second"), list(itertools.permutations([None, 2, LARGE], 2)))
def test_a_change_during_an_upload_or_deletion_of_the_same_key_is_sent_next(first, second, is_refused):
    sites = Sites(a=1)
    sites.write(a=first)
    sites.start()
    sites.write(a=second)
    if is_refused:
        sites.refuse("a", until_s=5)
    else:
        sites.deliver("a")
    assert sites.start() == {"a"}
    sites.deliver("a")
    assert (sites.replica, sites.queue.oldest_ms) == ({"a": second}, 0)


def test_deletions_of_one_transaction_are_sent_together():
    sites = Sites(a=None, b=None)
    for key in "ab":
        sites.queue.add(QueuedKey(key, 1, 1, 1))
    assert sites.start() == {"a", "b"}


@pytest.mark.parametrize("seed", range(20))
def test_objects_that_are_renamed_repeatedly_always_exist_at_the_replica(seed):
    rng, sites = random.Random(seed), Sites(a=1, b=2, c=LARGE)
    for step in range(1, 400):
        if step < 200 and rng.random() < 0.3:
            old = rng.choice([key for key, size in sites.source.items() if size])
            sites.write(**{f"key{step}": sites.source[old], old: None})
        elif keys := sorted(sites.start(step)):
            if step < 200 and rng.random() < 0.2:
                sites.refuse(rng.choice(keys), step + 9)
            else:
                sites.deliver(rng.choice(keys))
        assert {1, 2, LARGE} <= set(sites.replica.values())
    assert (sites.replica, sites.queue.oldest_ms) == (sites.source, 0)


def test_a_deletion_that_is_ahead_of_the_watch_is_not_sent():
    sites, catalog, sender, key = Sites(a=1), mock.AsyncMock(), mock.AsyncMock(), outbox_key("bucket", "a")
    sites.write(a=None)
    sites.start()
    catalog.read.return_value = 9, {key: b""}, {key: 9}
    asyncio.run(OutboxWorkers(catalog, "bucket", sender)._process(sites.queue, mock.Mock(), sites.in_flight["a"][0]))
    assert (sender.send.called, "a" in sites.queue) == (False, True)


def test_another_service_that_refuses_a_checksum_gets_the_objects_without_it():
    uploader = mock.AsyncMock(**{"upload.side_effect": [S3Failed("", "NotImplemented"), None, None]})
    sender = ObjectSender(mock.AsyncMock(), None, None, None, uploader)
    route = mock.Mock(peer=None, source="a", mode="forward", token="", deletions_wait=False)
    for key in "ab":
        asyncio.run(sender.send(route, key, Version(algorithm="SHA512", checksum="sum"), Pending()))
    assert [call.args[0].version.checksum for call in uploader.upload.mock_calls] == ["sum", "", ""]

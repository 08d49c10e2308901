"""Replication makes progress, and only forwards, whatever happens to the quotas, the link and the leader."""

import asyncio
import random
import re
import tempfile
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from virtual_sites import TwoSites

from plasmacloud.backup.services.object_settings import as_restored
from plasmacloud.base.errors import ConfigError
from plasmacloud.identity.project_limits import LIMITS, ProjectLimits
from plasmacloud.lightningstor.records import BUCKETS, SiteRole, now_ms
from plasmacloud.lightningstor.sites import administration
from plasmacloud.lightningstor.sites.roles import Mode, SourceReport
from plasmacloud.lightningstor.sites.status import read_status
from support.virtual_time import in_virtual_time

TAGS = b"<Tagging><TagSet><Tag><Key>n</Key><Value>%d</Value></Tag></TagSet></Tagging>"
STEPS = {"change": 14, "wait": 6, "outage": 0.5, "crash": 1, "recover": 4, "quota": 1, "late": 1}
NEW_METADATA = {"x-amz-metadata-directive": "REPLACE"}


class History:
    """The states that each key has had at the source. ``violations`` lists what the replica must never have shown."""

    def __init__(self, sites, keys):
        self._sites, self.violations = sites, []
        self._states, self._reached = {key: [(0, None)] for key in keys}, dict.fromkeys(keys, 0)

    async def record(self, key):
        self._states[key].append((now_ms(), (await self._sites.a.state()).get(key)))

    async def check(self):
        receipt, replica = await self._sites.b.receipt(), await self._sites.b.state()
        for key, states in self._states.items():
            promised = sum(at_ms < receipt.complete_ms for at_ms, _ in states[1:]) if receipt else 0
            first = max(promised, self._reached[key])
            if replica.get(key) in (allowed := [state for _, state in states[first:]]):
                self._reached[key] = first + allowed.index(replica.get(key))
            else:
                self.violations.append((key, "went back" if first > promised else "is older than reported"))


async def random_change(rng, site, key, number):
    metadata = {"x-amz-meta-n": str(number)}
    requests = [
        (f"PUT /data/{key}", rng.randbytes(rng.choice([10, 1200, 1700, 3300])), metadata),
        (f"DELETE /data/{key}",),
        (f"PUT /data/{key}?tagging", TAGS % number),
        (f"PUT /data/{key}", b"", metadata | NEW_METADATA | {"x-amz-copy-source": f"data/{key}"}),
    ]
    answer = await site.s3.ask(*rng.choices(requests, [5, 3, 1, 1])[0])
    assert answer.code in ("ok", "QuotaExceeded", "NoSuchKey")


@in_virtual_time
async def run_random_faults(directory, seed):
    def unreliable(request):
        is_change = re.match(rb"(PUT|POST|DELETE) /data/", request)
        return rng.choices(["pass", "late", "unanswered", "hung"], [20 if is_change else 400, 8, 2, 1])[0]

    async with TwoSites(directory) as sites:
        rng, keys = random.Random(seed), "abcdef"
        history, quota = History(sites, keys), {"quota_bytes": 5400, "quota_objects": rng.choice([0, 3])}
        sites.after_request, sites.fate = history.check, unreliable
        for site in (sites.a, sites.b):
            await site.configure(**quota)
        if rng.random() < 0.3:
            await administration.demote(sites.b.s3.catalog, "data")
        for number in range(80):
            match rng.choices(list(STEPS), list(STEPS.values()))[0]:
                case "change":
                    await random_change(rng, sites.a, key := rng.choice(keys), number)
                    await history.record(key)
                    await asyncio.sleep(0.01)
                case "wait":
                    await asyncio.sleep(rng.choice([0.1, 1, 3]))
                case "outage":
                    sites.fate = lambda _: "cut"
                case "crash":
                    await sites.crash()
                case "recover":
                    sites.fate = unreliable
                    sites.elect()
                case "quota":
                    await sites.b.configure(quota_bytes=rng.choice([2000, 5400]))
                case "late" if sites.held:
                    await sites.deliver(sites.held.pop(rng.randrange(len(sites.held))))
        await sites.b.configure(**quota)
        assert await sites.catch_up()
        for request in sites.held:
            await sites.deliver(request)
        assert history.violations == []
        assert await sites.b.state() == await sites.a.state()
        assert await sites.b.s3.contents() == await sites.a.s3.contents()


@settings(max_examples=8)
@given(st.integers(0, 2**32))
def test_the_buckets_become_equal_and_the_reported_time_is_never_too_late(seed):
    with tempfile.TemporaryDirectory() as directory:
        run_random_faults(Path(directory), seed)


@pytest.mark.parametrize("fate", ["late", "hung"])
@in_virtual_time
async def test_a_request_that_outlives_its_connection_or_its_sender_does_not_undo_a_deletion(tmp_path, fate):
    async with TwoSites(tmp_path) as sites:
        sites.fate = lambda request: fate if request.startswith(b"PUT /data/") and not sites.held else "pass"
        await sites.a.s3.ok("PUT /data/lock", b"locked")
        await asyncio.sleep(4)
        if fate == "hung":
            await sites.crash()
        await sites.a.s3.ok("DELETE /data/lock")
        assert await sites.catch_up()
        assert b"StaleFencingToken" in await sites.deliver(*sites.held)
        assert await sites.b.state() == {}


@in_virtual_time
async def test_a_new_leader_reports_no_time_after_the_first_of_two_unsent_changes(tmp_path):
    async with TwoSites(tmp_path) as sites:
        await sites.crash()
        crashed_ms = now_ms()
        for body in (b"1", b"2"):
            await sites.a.s3.ok("PUT /data/key", body)
            await asyncio.sleep(1)
        sites.fate = lambda request: "hung" if request.startswith(b"PUT /data/") else "pass"
        sites.elect()
        await asyncio.sleep(7)
        assert (await sites.b.receipt()).complete_ms <= crashed_ms


@pytest.mark.parametrize(("role", "days", "fewest"), [("primary", 6, 2), ("primary", 12, 2), ("standby", 12, 3)])
@in_virtual_time
async def test_rotated_dumps_catch_up_within_equal_quotas(tmp_path, role, days, fewest):
    async def count_dumps():
        counts.append(len(await sites.b.state()))

    async with TwoSites(tmp_path) as sites:
        for site in (sites.a, sites.b):
            await site.configure(quota_bytes=5400)
        if role == "standby":
            await administration.demote(sites.b.s3.catalog, "data")
        for day in range(days):
            if day == 3:
                assert await sites.catch_up()
                await sites.crash()
            await sites.a.s3.ok(f"PUT /data/day{day}", bytes(1700 if day == days - 3 else 1200))
            await sites.a.s3.ok(f"DELETE /data/day{day - 3}")
        counts, sites.after_request, sites.data_bytes = [], count_dumps, 0
        assert await sites.catch_up()
        assert await sites.b.state() == await sites.a.state()
        assert min(counts) >= fewest
        assert sites.data_bytes <= 4100 * (1 if role == "standby" else 3)


@in_virtual_time
async def test_a_replica_warns_while_a_renamed_object_has_neither_name(tmp_path):
    async def observe():
        seen.add((*await sites.b.state(), "may be missing" in (await sites.b.receipt()).describe()))

    async with TwoSites(tmp_path) as sites:
        await sites.a.s3.ok("PUT /data/a", bytes(900))
        await asyncio.sleep(15)
        seen, sites.after_request = set(), observe
        for old, new, quota in (("a", "b", 2000), ("b", "c", 1000)):
            assert not any(state[-1] for state in seen)
            await sites.b.configure(quota_bytes=quota)
            await sites.a.s3.ok(f"PUT /data/{new}", bytes(900))
            await sites.a.s3.ok(f"DELETE /data/{old}")
            assert await sites.catch_up()
        await asyncio.sleep(15)
        assert {(True,), ("c", False)} <= seen
        assert (False,) not in seen


@in_virtual_time
async def test_a_replica_is_overwritten_within_a_project_quota_that_holds_one_copy(tmp_path):
    async with TwoSites(tmp_path) as sites:
        await sites.b.configure(project="shop")
        await sites.b.client.put(LIMITS + "shop", msgspec.json.encode(ProjectLimits(bucket_bytes=4000)))
        for size in (3999, 4000, 1000, 4001):
            await sites.a.s3.ok("PUT /data/key", bytes(size))
            assert await sites.catch_up(within_s=30) == (size <= 4000)


@in_virtual_time
async def test_a_destination_that_is_too_small_keeps_its_last_copy_and_takes_what_fits(tmp_path):
    async with TwoSites(tmp_path) as sites:
        await sites.b.configure(quota_bytes=1000)
        for request in (
            ("PUT /data/old", b"1"),
            ("PUT /data/new", bytes(1001)),
            ("DELETE /data/old",),
            ("PUT /data/x",),
        ):
            await sites.a.s3.ok(*request)
            await sites.catch_up(within_s=15)
        assert list(await sites.b.state()) == ["old", "x"]


@in_virtual_time
async def test_an_object_that_fills_the_quota_is_replaced_in_parts_and_gets_new_metadata_without_its_data(tmp_path):
    copy = NEW_METADATA | {"x-amz-copy-source": "data/key", "x-amz-meta-n": "2"}
    async with TwoSites(tmp_path) as sites:
        await sites.b.configure(quota_bytes=4000)
        for request in (
            ("PUT /data/key", bytes(3999)),
            ("PUT /data/key", bytes(4000)),
            ("PUT /data/key?tagging", TAGS % 1),
            ("PUT /data/key", b"", copy),
            ("DELETE /data/key?tagging",),
        ):
            await sites.a.s3.ok(*request)
            assert await sites.catch_up()
            assert await sites.b.state() == await sites.a.state()
        assert sites.data_bytes == 7999


@in_virtual_time
async def test_only_the_operator_ends_replication_and_only_the_source_reports(tmp_path):
    report = "PUT /data?plasma-site", msgspec.json.encode(SourceReport(Mode.FORWARD, "", 1, 0))
    async with TwoSites(tmp_path) as sites:
        assert (await sites.a.s3.ask("DELETE /data")).code == "InvalidBucketState"
        assert (await sites.b.s3.ask(*report, key=await sites.b.add_key("app"))).code == "AccessDenied"
        await administration.stop_replication(sites.a.s3.catalog, "data")
        await asyncio.sleep(3)
        await sites.a.s3.ok("DELETE /data")

        await sites.b.configure(project="shop")
        tenant = await sites.b.add_key("ann", iam_since_s=0.0)
        await sites.b.s3.ok("PUT /data/own", key=tenant)
        assert (await sites.b.s3.ask(*report, key=tenant)).code == "AccessDenied"
        assert await sites.b.receipt() is None


@pytest.mark.parametrize("is_standby", [True, False])
@in_virtual_time
async def test_a_deleted_object_returns_with_a_promotion_only_on_request(tmp_path, is_standby):
    async with TwoSites(tmp_path) as sites:
        await sites.a.configure(remote=replace((await sites.a.s3.catalog.bucket("data")).remote, deletes=False))
        if is_standby:
            await administration.demote(sites.b.s3.catalog, "data")
        await asyncio.sleep(10)
        for line in ("PUT /data/key", "DELETE /data/key"):
            await sites.a.s3.ok(line)
            assert await sites.catch_up()
        if not is_standby:
            with pytest.raises(ConfigError, match="keeps deleted objects"):
                await administration.promote(sites.b.s3.catalog, "data")
        await administration.promote(sites.b.s3.catalog, "data", keep_deleted=not is_standby)
        assert [*await sites.b.state()] == ([] if is_standby else ["key"])


@in_virtual_time
async def test_a_destination_that_was_not_demoted_accepts_no_write_that_it_would_lose(tmp_path):
    async with TwoSites(tmp_path) as sites:
        await sites.b.s3.ok("PUT /data/own", b"b")
        await asyncio.sleep(100)
        for key in ("own", "replica"):
            await sites.a.s3.ok(f"PUT /data/{key}", b"aa")
        assert await sites.catch_up()
        assert (await sites.b.s3.ask("PUT /data/replica", b"b")).code == "InvalidBucketState"
        assert {key: state[0] for key, state in (await sites.b.state()).items()} == {"own": 1, "replica": 2}
        await administration.stop_replication(sites.a.s3.catalog, "data")
        await asyncio.sleep(3)
        await sites.b.s3.ok("PUT /data/replica", b"b")


async def change_after_a_restore(sites):
    """Leave site A with a restored record, and with changes of two objects of which only site B has a version."""
    for key in ("expired", "written"):
        await sites.a.s3.ok(f"PUT /data/{key}", b"only at b")
    assert await sites.catch_up()
    await sites.crash()
    await sites.a.client.put(key := BUCKETS + b"data", as_restored((await sites.a.client.get(key)).first.value))
    await sites.a.s3.ok("DELETE /data/expired")
    await sites.a.s3.ok("PUT /data/written", b"a")
    await sites.catch_up(within_s=15)
    assert await sizes_at(sites.b) == {"expired": 9, "written": 9}


async def sizes_at(site):
    return {key.partition("-")[0]: state[0] for key, state in (await site.state()).items()}


@in_virtual_time
async def test_a_restored_bucket_sends_nothing_until_its_destination_is_set_again(tmp_path):
    async with TwoSites(tmp_path) as sites:
        remote = replace((await sites.a.s3.catalog.bucket("data")).remote, seeded=False)
        await change_after_a_restore(sites)
        status = await read_status(sites.a.client, await sites.a.s3.catalog.bucket("data"))
        assert status.blocked
        assert "restored from a backup" in status.problem
        await administration.start_replication(sites.a.s3.catalog, "data", remote)
        assert await sites.catch_up()
        assert await sizes_at(sites.b) == {"written": 1}


@in_virtual_time
async def test_a_restored_bucket_follows_its_promoted_replica_and_replaces_none_of_its_objects(tmp_path):
    async with TwoSites(tmp_path) as sites:
        await change_after_a_restore(sites)
        await administration.promote(sites.b.s3.catalog, "data")
        assert await sites.catch_up()
        await asyncio.sleep(5)
        assert await sizes_at(sites.b) == {"expired": 9, "written": 9, "written.conflict": 1}
        bucket = await sites.a.s3.catalog.bucket("data")
        assert (bucket.site.role, bucket.remote.restored) == (SiteRole.FOLLOWING, False)

"""The role protocol of two sites, explored with stale reads, and the precedence of newer data."""

import asyncio
import itertools
from unittest import mock

import pytest
from msgspec.structs import replace

from plasmacloud.lightningstor.records import Bucket, RemoteBucket, Site, SiteRole, Version
from plasmacloud.lightningstor.sites import link, roles
from plasmacloud.lightningstor.sites.outbox import Cause, Pending, decode_pending
from plasmacloud.lightningstor.sites.precedence import ReplicaMark, ReplicatedWrite, is_outdated
from plasmacloud.lightningstor.sites.roles import Mode, PeerState
from plasmacloud.lightningstor.sites.sender import conflict_key
from plasmacloud.lightningstor.sites.status import Backlog, Progress


def fail_over_and_back(first, second, promotion):
    """Return the pairs of states from a promotion to the end of the failback."""
    states = [(first, second := roles.promoted(second, promotion, 1))]
    states.append((first := roles.after_seeing(first, second, f"follower-{promotion}"), second))
    states.append((first := replace(first, role=SiteRole.FOLLOWING), second))
    states.append((first, second := replace(second, role=SiteRole.DRAINING)))
    states.append((first, second := replace(second, role=SiteRole.DRAINED, successor=first.id)))
    states.append((first := roles.after_seeing(first, second, "unused"), second))
    return [*states, (first, roles.after_seeing(second, first, "unused"))]


FIRST_CYCLE = fail_over_and_back(Site(), Site(), "p1")
SECOND_CYCLE = fail_over_and_back(*FIRST_CYCLE[-1], "p2")


def test_at_most_one_site_is_writable_once_the_first_has_noticed_the_promotion():
    for cycle in (FIRST_CYCLE, SECOND_CYCLE):
        assert not any(first.is_writable and second.is_writable for first, second in cycle[1:])
        assert [site.role for site in cycle[-1]] == [SiteRole.PRIMARY, SiteRole.STANDBY]


def test_a_delayed_write_from_before_the_latest_promotion_is_fenced():
    for old, new, side in itertools.product([(Site(), Site()), *FIRST_CYCLE], SECOND_CYCLE, (0, 1)):
        replicates = side == 1 or bool(old[1].promotions)
        mode = roles.sending_mode(old[side], PeerState(old[1 - side], replicates))
        if mode is not None and (side == 0 or old[side].promotions):
            assert not roles.accepts(new[1 - side], mode, old[1 - side].promotion)


def test_a_second_site_that_was_restored_to_any_earlier_state_is_not_followed():
    primary = SECOND_CYCLE[-1][0]
    for _, restored in FIRST_CYCLE + SECOND_CYCLE:
        assert roles.after_seeing(primary, restored, "new") == primary
        assert roles.sending_mode(restored, PeerState(primary, replicates=True)) is None


def test_a_site_that_was_replaced_neither_takes_over_nor_sends():
    standby = FIRST_CYCLE[-1][1]
    for old in (Site(), replace(FIRST_CYCLE[2][0], id="another")):
        assert roles.after_seeing(old, standby, "new") == old
        assert roles.sending_mode(old, PeerState(standby)) is None
    assert roles.sending_mode(roles.attached(Site(), PeerState(standby)), PeerState(standby)) is Mode.FORWARD


def test_of_two_promoted_sites_only_the_provably_earlier_one_gives_way():
    follower, earlier = FIRST_CYCLE[2]
    later, unrelated = roles.promoted(follower, "later", 0), roles.promoted(Site(), "unrelated", 9)
    assert roles.after_seeing(earlier, later, "new").role is SiteRole.RETURNING
    assert roles.after_seeing(later, earlier, "new") == later
    assert roles.after_seeing(earlier, unrelated, "new") == earlier
    assert "both sites are promoted" in roles.describe_blockage(earlier, unrelated)


@pytest.mark.parametrize(
    ("source", "written_ms", "backfill", "outdated"),
    [
        ("a", 9, False, False),
        ("a", 3_600_000, False, True),
        ("a", 9, True, True),
        ("a", 5, True, False),
        ("", 9, False, True),
        ("", 4, False, False),
        ("replacement", 9, False, True),
    ],
)
def test_only_a_change_from_the_same_source_replaces_a_newer_object(source, written_ms, backfill, outdated):
    write = ReplicatedWrite(Mode.FORWARD, "", ReplicaMark("a", 5, "etag"), 5, backfill)
    assert is_outdated(write, ReplicaMark(source, written_ms, "other")) == outdated


def test_conflict_keys_of_the_longest_keys_are_valid_and_distinct():
    names = {conflict_key("ü" * 511 + last, Version()) for last in "ab"}
    assert [len(name.encode()) <= 1024 for name in names] == [True, True]


def test_an_outbox_entry_of_0_3_0_is_an_ordinary_change():
    assert decode_pending(b"") == Pending(Cause.CHANGE, 0)


@pytest.mark.parametrize(("role", "resumes"), [(SiteRole.PRIMARY, True), (SiteRole.FOLLOWING, False)])
def test_a_follower_does_not_offer_deleted_objects_again_because_of_a_stale_progress_report(role, resumes):
    async def scans():
        bucket = Bucket(name="a", owner="", created_ms=1, remote=mock.Mock(bucket="b", prefix=""), site=Site(role=role))
        bucket_link = link.BucketLink(mock.AsyncMock(), None, None, bucket, None)
        await bucket_link.step()
        await bucket_link.close()
        return bucket_link._backfill.scanning

    with (
        mock.patch.object(link, "S3Client", return_value=mock.AsyncMock()),
        mock.patch.object(link, "read_backlog", return_value=Backlog(0, 0, 0, Progress(scanning=True))),
    ):
        assert asyncio.run(scans()) == resumes


@pytest.mark.parametrize(("role", "queues"), [(SiteRole.RETURNING, True), (SiteRole.FOLLOWING, False)])
def test_a_follower_does_not_offer_deleted_objects_again_when_its_destination_is_set_again(role, queues):
    remote, site = RemoteBucket(mock.Mock(), "b", "", deletes=True), Site(role=role, promotions=("first",))
    destination, backfill = mock.AsyncMock(), mock.AsyncMock()
    destination.read_state.return_value = PeerState(replace(site, role=SiteRole.PROMOTED))
    bucket = Bucket(name="a", owner="", created_ms=1, remote=remote, site=site)
    with mock.patch.multiple(
        link,
        S3Client=mock.Mock(),
        Destination=lambda *_: destination,
        Backfill=lambda *_: backfill,
        OutboxWorkers=mock.Mock(),
        requeue_outdated=mock.AsyncMock(),
    ):
        backfill.scan = mock.Mock()
        bucket_link = link.BucketLink(mock.AsyncMock(), None, None, bucket, None)
        asyncio.run(bucket_link._replicate())
    assert (backfill.seed.called, bucket_link._remote.seeded) == (queues, True)

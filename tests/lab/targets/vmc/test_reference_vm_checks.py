"""The verdict on the reference VM: a sound run passes, and each check fails on the damage that it is meant to find."""

import pytest
from msgspec.structs import replace
from vm_handmade import END_MS, MS, Story, check

from plasmacloud.guests.linux import Commit, DiskReport, TransactionRange
from plasmacloud.guests.linux.data_volume import COLD_BYTES, RINGS, RingReport, VolumeReport
from plasmacloud.lab.evaluation import judge_directory
from plasmacloud.lab.registry.suites import headlines
from plasmacloud.lab.targets.vmc.linux.observations import INSPECTIONS, Inspection
from plasmacloud.lab.targets.vmc.linux.reference.checks import check_resyncs, client_outage_ms
from plasmacloud.lab.targets.vmc.linux.reference.observations import (
    RESYNCS,
    SNAPSHOTS,
    Reply,
    SnapshotCopy,
    replies_file,
)
from plasmacloud.lab.targets.vmc.linux.reference.resync_log import ResyncLog
from plasmacloud.lab.targets.vmc.linux.reference.snapshots import sparse_checksum
from plasmacloud.lab.targets.vmc.linux.scenarios import GUEST, REFERENCE, VmPowerCut
from plasmacloud.verify.checks import Verdict
from plasmacloud.verify.files import encode_lines

DATABASE = DiskReport(
    fsck_ok=True, fsck_output="", integrity="ok", transactions=(TransactionRange(1, 36, 1), TransactionRange(37, 52, 2))
)
SMALL, LARGE = (
    RingReport(ring, tuple(Commit(number, 1 + (number > 36)) for number in range(ring.period, 53, ring.period)))
    for ring in RINGS
)
VOLUME = VolumeReport((SMALL, LARGE))
REPLIES = (Reply(9_950 * MS, 1), Reply(10_002 * MS, 1), Reply(14_100 * MS, 2))
"""The second reply was on its way when the power was cut, at 10 s."""
ORIGINAL, COPY = SnapshotCopy(0, "vm1", "h1", 1234, True), SnapshotCopy(1, "vm1", "h2", 1234, True)


def read_resyncs(*transfers, has_spare=True):
    """Return the observations for a log with these (server, size sent), after a fault with replicas on h1 and h2."""
    log = "".join(
        f"2026-01-01T00:00:0{second}.000000Z INFO    pool: finished a replica resync disk=vm1-0a server={server} "
        f'epoch=3 compared="70.0 MiB" sent="{sent}" s=1.5\n'
        for second, (server, sent) in enumerate(transfers)
    )
    reader, machines = ResyncLog({"vm1-0a": "vm1"}, has_spare=has_spare), {"s1": "h1", "s2": "h2", "s3": "h3"}
    reader.begin_trial(1, {"vm1": {"h1", "h2"}})
    resyncs = reader.read([log], machines)
    assert reader.read([log], machines) == []
    return resyncs


def judge(
    directory, volume=VOLUME, replies=REPLIES, snapshots=(ORIGINAL, COPY), resyncs=(("s1", "2.0 MiB"),), limits=()
):
    story = Story()
    story.scenario, story.thresholds = VmPowerCut.name, VmPowerCut.thresholds | dict(limits)
    story.options |= {GUEST: "linux", REFERENCE: "yes"}
    story.judge(directory := directory / "evidence")
    files = {
        INSPECTIONS: [Inspection(1, "vm1", "h2", END_MS * MS, DATABASE, volume)],
        replies_file("vm1"): replies,
        SNAPSHOTS: snapshots,
        RESYNCS: read_resyncs(*resyncs),
    }
    for name, observations in files.items():
        (directory / name).write_bytes(encode_lines(observations))
    return judge_directory(directory)


def not_passed(result):
    return {each.name: each.verdict for each in result.checks if each.verdict is not Verdict.PASS}


def test_a_sound_run_passes_and_reports_the_client_the_blocks_and_the_resyncs(tmp_path):
    result = judge(tmp_path)
    assert not_passed(result) == {}
    assert (result.distributions["client_ms"], result.distributions["resync_ms"]) == ([4100], [1500])
    assert "its network client was served again after 4.1 s" in headlines([result])[0][0]
    assert check(result, "blocks").measured == "0 lost among 10 of 4.0 KiB and 2 of 1.0 MiB"
    assert check(result, "resync").measured == "1 incremental (2.0 MiB sent); 1 to an old replica, 0 needlessly full"


@pytest.mark.parametrize(
    ("damage", "failed", "headline"),
    [
        ({"volume": VolumeReport((replace(SMALL, intact=SMALL.intact[1:]), LARGE))}, "blocks rpo", "1 ACKNOWLEDGED"),
        (
            {"volume": VolumeReport((SMALL, replace(LARGE, intact=(Commit(20, 2), Commit(40, 2)))))},
            "blocks rpo",
            "1 ACKNOWLEDGED",
        ),
        ({"volume": replace(VOLUME, damaged_extents=(3,))}, "cold-data", "DATA VOLUME DAMAGED"),
        ({"replies": REPLIES[:2]}, "client", "CLIENT WAS NEVER SERVED AGAIN"),
        ({"limits": {"client_max_ms": 4000}}, "client", "TOO SLOW"),
        ({"snapshots": [ORIGINAL, replace(COPY, checksum=None)]}, "snapshot", "SNAPSHOT DAMAGED"),
        ({"snapshots": [ORIGINAL, replace(COPY, checksum=99)]}, "snapshot", "SNAPSHOT DAMAGED"),
        ({"snapshots": [replace(ORIGINAL, has_cold_data=False), COPY]}, "snapshot", "SNAPSHOT DAMAGED"),
        ({"resyncs": [("s1", "70.0 MiB")]}, "resync", "NEEDLESS FULL RESYNC"),
    ],
)
def test_damage_fails_its_check_and_appears_in_the_headline(tmp_path, damage, failed, headline):
    result = judge(tmp_path, **damage)
    assert not_passed(result) == dict.fromkeys(failed.split(), Verdict.FAIL)
    assert headline in headlines([result])[0][0]


@pytest.mark.parametrize(
    ("gap", "inconclusive"),
    [
        ({"volume": None}, "blocks cold-data"),
        ({"volume": VolumeReport((SMALL, RingReport(replace(LARGE.ring, period=100), ())))}, "blocks"),
        ({"snapshots": [ORIGINAL]}, "snapshot"),
        ({"resyncs": []}, "resync"),
    ],
)
def test_a_missing_observation_is_inconclusive(tmp_path, gap, inconclusive):
    assert not_passed(judge(tmp_path, **gap)) == dict.fromkeys(inconclusive.split(), Verdict.INCONCLUSIVE)


def test_full_resyncs_to_a_new_or_replaced_machine_are_reported_and_pass(tmp_path):
    resync = check(judge(tmp_path, resyncs=[("s3", "70.0 MiB"), ("s1", "70.0 MiB")]), "resync")
    assert (resync.verdict, resync.measured) == (
        Verdict.PASS,
        "2 full (140.0 MiB sent); 0 to an old replica, 0 needlessly full",
    )


def test_without_a_spare_machine_every_old_replica_must_be_reused():
    resyncs = read_resyncs(("s1", "2.0 MiB"), ("s2", "70.0 MiB"), has_spare=False)
    assert check_resyncs(resyncs).verdict is Verdict.FAIL


def test_a_resync_that_compares_the_holes_of_the_volume_fails():
    (resync,) = read_resyncs(("s3", "70.0 MiB"))
    assert check_resyncs([replace(resync, compared_bytes=1 << 40)]).verdict is Verdict.FAIL


def test_a_block_must_be_present_until_its_slot_may_be_written_again():
    ring = LARGE.ring
    overwriter = next(number for number in range(40, 10_000, 20) if ring.offset_of(number) == ring.offset_of(20))
    assert ring.must_hold(20, last_commit=overwriter - 2)
    assert not ring.must_hold(20, last_commit=overwriter - 1)
    assert not ring.must_hold(21, last_commit=21)


def test_the_changing_data_cannot_be_mistaken_for_a_full_resync():
    assert sum(ring.slots * ring.block_bytes for ring in RINGS) < COLD_BYTES / 3


def test_without_a_restart_the_outage_is_the_longest_time_without_a_reply():
    replies = [Reply(at_ms * MS, 1) for at_ms in (900, 1100, 1800, 1900)]
    assert client_outage_ms(replies, 1000 * MS, 2000 * MS, restarted=False) == 700
    assert client_outage_ms(replies, 1000 * MS, 9000 * MS, restarted=False) == 7100
    assert client_outage_ms(replies[:1], 1000 * MS, 2000 * MS, restarted=False) is None


def test_a_snapshot_checksum_depends_on_the_data_and_its_place_but_not_on_holes(tmp_path):
    def checksum(offset, data):
        with (tmp_path / "volume").open("wb") as volume:
            volume.truncate(1 << 40)
            volume.seek(offset)
            volume.write(data)
        return sparse_checksum(tmp_path / "volume")

    assert checksum(200_000, b"a") == checksum(0, bytes(200_000) + b"a")
    assert len({checksum(0, b"a"), checksum(0, b"b"), checksum(1 << 39, b"a")}) == 3

"""Rounds make a standby equal to one moment of its source, and send little more than what differs."""

import asyncio
import contextlib
import random
import threading
from unittest import mock

import msgspec
import pytest
from msgspec.structs import replace
from replica_rig import Replicas, flip
from site_rig import LINK, NAMES, Connection, content, open_disk, open_standby, write

from plasmacloud.vmc.model.site_roles import JOURNAL, JOURNAL_BYTES
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.sites import transfer
from plasmacloud.vmc.storage.builtin.engine import change_log, queries
from plasmacloud.vmc.storage.builtin.server import site_sessions
from plasmacloud.vmc.storage.builtin.sites import journal, parts, sender
from plasmacloud.vmc.storage.builtin.sites.journal import Header, Journal, capture_between_rounds
from plasmacloud.vmc.storage.shared import reserve
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES
from plasmacloud.vmc.storage.shared.images import rounds
from plasmacloud.vmc.storage.shared.images.protocol import BadBlock, ImageRefused
from support.wait import DEADLINE_S

SIZE = 16 * CHUNK_BYTES + 512
NOISE = random.Random(0).randbytes(SIZE)


@pytest.fixture
def disks(tmp_path, monkeypatch):
    monkeypatch.setattr("os.fdatasync", lambda _: None)
    source, target = open_disk(tmp_path / "a", SIZE), open_disk(tmp_path / "b", SIZE)
    for name in NAMES:
        write(source, name, 0, NOISE)
    return source, target


def cut_at(kind):
    def cut(call):
        if isinstance(call, kind):
            raise ConnectionError

    return cut


@pytest.mark.parametrize("seed", range(5))
def test_the_standby_equals_a_moment_despite_concurrent_writes_lost_lists_and_cut_links(disks, monkeypatch, seed):
    (source, target), chance = disks, random.Random(seed)
    monkeypatch.setattr(transfer, "_READ_CHUNKS", 3)
    for module in (rounds, parts):
        monkeypatch.setattr(module, "PAGE_CHUNKS", 7)
    moments = {}

    def before_call(call):
        offset = chance.randrange(0, SIZE, 512)
        length = min(SIZE - offset, chance.choice([512, 4096, 5 * CHUNK_BYTES]))
        write(source, chance.choice(NAMES), offset, chance.choice([length, chance.randbytes(length)]))
        if moments.get("committed") and chance.random() < 0.03:
            raise ConnectionError
        if isinstance(call, rounds.Begin):
            if chance.random() < 0.15:
                source.close()
            moments["begun"] = content(source)

    for _ in range(8):
        has_point = chance.random() < 0.5
        with (
            contextlib.suppress(ConnectionError),
            Connection(*disks, before_call=before_call, has_point=has_point) as connection,
        ):
            for _ in range(5):
                connection.round()
                moments["committed"] = moments["begun"]
                assert content(target) == moments["committed"]
        assert content(target) == moments["committed"]
    assert not any(volume.observers for volume in source.volumes.values())


@pytest.mark.parametrize("is_first_copy", [True, False])
@pytest.mark.parametrize(("offset", "length"), [(4096, 4096), (SIZE - 512, 512)])
def test_a_bad_block_reaches_the_standby_as_such_until_the_guest_rewrites_it(disks, offset, length, is_first_copy):
    source, target = disks
    with Connection(*disks) as connection:
        if not is_first_copy:
            connection.round()
        write(source, "", 0, NOISE[::-1])
        flip(source.volumes[""].path, offset)
        connection.round()
        assert target.volumes[""].read_blocks(0, SIZE) == source.volumes[""].read_blocks(0, SIZE)
        for sector in range(offset, offset + length, 512):
            with pytest.raises(BadBlock):
                target.volumes[""].read(sector, 512)
            write(source, "", sector, b"x" * 512)
            connection.round()
        assert content(target) == content(source)


def test_a_comparison_repairs_a_bad_block_of_the_standby(disks):
    source, target = disks
    with Connection(*disks) as connection:
        connection.round()
        flip(target.volumes[""].path, 0)
        connection.round(compare=True)
        assert asyncio.run(connection.transfer.compare(repair=True)) == CHUNK_BYTES
    assert content(target) == content(source)


def test_scattered_writes_are_sent_without_their_chunks_and_leave_no_view_open(disks):
    with Connection(*disks) as connection:
        connection.round()
        for chunk in range(16):
            write(disks[0], "", chunk * CHUNK_BYTES, NOISE[(chunk + 1) * 4096 :][:4096])
        assert 16 * 4096 < connection.round() < 1.02 * 16 * 4096
        assert not disks[0].volumes[""].observers
        assert connection.round() < 100


def test_an_interrupted_first_copy_cannot_be_promoted_or_captured_and_is_not_sent_again(disks):
    with pytest.raises(ConnectionError), Connection(*disks, before_call=cut_at(rounds.Commit)) as connection:
        connection.round()
    assert not open_standby(disks[1]).call(rounds.Seal()).sizes
    with pytest.raises(OSError, match="no complete copy"):
        capture_between_rounds(disks[1], threading.Lock(), disks[1].volumes, "", 0)
    with Connection(*disks) as connection:
        assert connection.round() < CHUNK_BYTES
    with contextlib.closing(capture_between_rounds(disks[1], threading.Lock(), disks[1].volumes, "", 0)) as moment:
        assert JOURNAL not in moment.sizes
        assert moment.read("data", 0, SIZE) == NOISE


def cut_after(kind, count, calls):
    def cut(call):
        if isinstance(call, kind):
            if len(calls) == count:
                raise ConnectionError
            calls.append(call)

    return cut


def test_a_catch_up_finishes_although_each_connection_carries_only_two_parts(disks):
    source, target = disks
    with Connection(*disks) as connection:
        connection.round()
    write(source, "", 0, NOISE[::-1])
    for _ in range(2):
        with pytest.raises(ConnectionError), Connection(*disks, before_call=cut_after(rounds.Part, 2, [])) as cut:
            cut.round()
        assert content(target) == (NOISE, NOISE)
    write(source, "", 0, NOISE[:CHUNK_BYTES])  # The standby's volume has this again, but a kept part does not.
    with Connection(*disks) as connection:
        assert connection.round() < 2 * CHUNK_BYTES
    assert content(target) == content(source)


def test_the_source_is_kept_alive_while_the_standby_is_busy(disks, monkeypatch):
    monkeypatch.setattr("plasmacloud.vmc.sites.transfer._KEEPALIVE_S", 0)
    with Connection(*disks, before_call=(calls := []).append) as connection:
        receive = connection.transfer._standby.receive

        async def receive_after_a_keepalive():
            async with asyncio.timeout(DEADLINE_S):
                while isinstance(calls[-1], rounds.Survey | rounds.Commit):
                    await asyncio.sleep(0)
            return await receive()

        connection.transfer._standby.receive = receive_after_a_keepalive
        connection.round()
    assert content(disks[1]) == content(disks[0])


def test_a_kept_part_that_the_source_does_not_know_is_corrected(disks):
    with Connection(*disks) as connection:
        connection.round()
        connection.standby.call(rounds.Part("", *parts.pack([(CHUNK_BYTES - 2, 4, b"lost")])))
    with Connection(*disks) as connection:
        connection.round()
    assert content(disks[1]) == (NOISE, NOISE)


@pytest.mark.parametrize("forgetful", [None, 0, 1])
def test_a_resumed_first_copy_hashes_only_the_rest_and_what_either_site_has_written(disks, monkeypatch, forgetful):
    for module in (rounds, parts):
        monkeypatch.setattr(module, "PAGE_CHUNKS", 7)
    with pytest.raises(ConnectionError), Connection(*disks, before_call=cut_after(rounds.Digests, 2, [])) as cut:
        cut.round()
    write(disks[0], "", CHUNK_BYTES, CHUNK_BYTES)
    write(disks[1], "", 3 * CHUNK_BYTES, b"stray")
    if forgetful is not None:
        disks[forgetful].volumes[""].forget_changes()
    with Connection(*disks, before_call=cut_after(rounds.Digests, -1, calls := [])) as connection:
        connection.round()
    hashed = [chunk for call in calls if not call.volume for chunk in call.digests]
    assert hashed == ([1, 3, 14, 15, 16] if forgetful is None else list(range(17)))
    assert content(disks[1]) == content(disks[0])


def test_an_interrupted_commit_continues_with_its_last_step(disks, monkeypatch):
    monkeypatch.setattr(journal, "_APPLY_STEP_BYTES", 1)
    with Connection(*disks) as connection:
        connection.round()
        write(disks[0], "", 0, NOISE[::-1])
        unpack = mock.Mock(wraps=parts.unpack, side_effect=[mock.DEFAULT] * 3 + [ConnectionError] + [mock.DEFAULT] * 2)
        monkeypatch.setattr(journal, "unpack", unpack)
        with pytest.raises(ConnectionError):
            connection.round()
    open_standby(disks[1])
    assert content(disks[1]) == content(disks[0])


def test_a_failback_compares_only_what_either_site_wrote_even_after_many_checkpoints(disks, monkeypatch):
    first, second = disks
    monkeypatch.setattr(change_log, "_KEPT", 2)
    with Connection(first, second) as connection:
        connection.round()
        connection.standby.call(rounds.Seal())
    write(first, "", 0, b"unsent")
    write(second, "", 5 * CHUNK_BYTES, b"newer")
    link, calls = replace(LINK, has_run=True), []
    for _ in range(10):
        second.checkpoint()
        with pytest.raises(ConnectionError), Connection(second, first, link, cut_at(rounds.Commit)) as connection:
            connection.round()
    assert content(first)[0].startswith(b"unsent")
    with Connection(second, first, link, calls.append) as connection:
        connection.round()
    assert [chunk for call in calls if isinstance(call, rounds.Digests) for chunk in call.digests] == [0, 5]
    assert content(first) == content(second)


def test_checkpoints_of_rounds_do_not_evict_that_of_a_backup(disks, monkeypatch):
    monkeypatch.setattr(change_log, "_KEPT", 2)
    monkeypatch.setattr(sender, "_CHECKPOINT_S", 0)
    with contextlib.closing(disks[0].capture(NAMES, "", 0)) as backup, Connection(*disks) as connection:
        for number in range(12):
            write(disks[0], "", 0, bytes([number]))
            connection.round()
    assert int(backup.checkpoint, 16) in disks[0].volumes[""].checkpoints()


def test_a_promoted_standby_accepts_no_round_of_its_old_term(disks):
    with Connection(*disks) as connection:
        connection.round()
        connection.standby.call(rounds.Seal())
    with pytest.raises(OSError, match="promoted"), Connection(*disks) as connection:
        connection.round()


def test_a_half_applied_round_is_not_captured_and_is_completed_by_the_next_connection(disks, monkeypatch):
    with Connection(*disks) as connection, monkeypatch.context() as patch:
        connection.round()
        write(disks[0], "", 0, b"new")
        patch.setattr(Journal, "_apply", cut_at(Journal))
        with pytest.raises(ConnectionError):
            connection.round()
    with pytest.raises(OSError, match="no complete copy"):
        capture_between_rounds(disks[1], threading.Lock(), disks[1].volumes, "", 0)
    open_standby(disks[1])
    assert content(disks[1]) == content(disks[0])


def test_a_full_standby_keeps_its_last_round(disks, monkeypatch):
    with Connection(*disks) as connection:
        connection.round()
        write(disks[0], "", 0, b"new")
        monkeypatch.setattr(reserve, "spare_bytes", lambda _: 0)
        with pytest.raises(OSError, match="standby is full"):
            connection.round()
    assert open_standby(disks[1]).call(rounds.Seal()).sizes
    assert content(disks[1]) == (NOISE, NOISE)


def test_a_first_copy_that_cannot_fit_writes_nothing(disks, monkeypatch):
    monkeypatch.setattr(reserve, "space", lambda _: (SIZE * 3 // 2, 0))  # Either volume alone would fit.
    with Connection(*disks) as connection, pytest.raises(OSError, match="too full for the first copy"):
        connection.round()
    assert content(disks[1]) == (bytes(SIZE), bytes(SIZE))


@pytest.mark.parametrize("secondary", ["too small", "large enough", "of an earlier release"])
def test_a_first_copy_must_also_fit_on_the_secondary(tmp_path, monkeypatch, secondary):
    with Replicas(tmp_path, 2) as replicas:
        replicas.files[0].create(JOURNAL, JOURNAL_BYTES).file()
        Journal(replicas.group, mock.Mock(closed=False)).save(Header(term=LINK.term))
        standby, link, size_bytes = open_standby(replicas.group), replicas.link(1), 1 << 30
        own = replicas.primary.file().fileno()
        free_bytes = size_bytes if secondary == "large enough" else size_bytes // 2
        monkeypatch.setattr(reserve, "space", lambda file: (size_bytes if file == own else free_bytes, 0))
        if secondary == "of an earlier release":
            monkeypatch.setattr(queries, "_decoder", msgspec.msgpack.Decoder(queries.Announce))
        call = rounds.Digests(volume="", digests={}, allocated={"": size_bytes})
        if secondary == "too small":
            with pytest.raises(OSError, match=f"too full for the first copy, by .* on {link.peer}"):
                standby.call(call)
        else:
            assert standby.call(call) == rounds.Chunks([])


def test_an_incomplete_first_copy_gives_its_space_back_when_the_pool_fills_up(disks, monkeypatch):
    with Connection(*disks, before_call=cut_at(rounds.Commit)) as connection, pytest.raises(ConnectionError):
        connection.round()
    monkeypatch.setattr(reserve, "space", lambda _: (SIZE, SIZE))
    with Connection(*disks) as connection, pytest.raises(OSError, match="too full for the first copy"):
        connection.round()
    assert all(disks[1].volumes[name].path.stat().st_blocks * 512 < CHUNK_BYTES for name in NAMES)


def test_an_empty_round_counts_only_if_the_replicas_of_the_standby_answer(disks):
    with Connection(*disks) as connection:
        for _ in range(2):
            connection.round()
        confirmed_ns = connection.progress.data_ns
        with mock.patch.object(Journal, "flush", side_effect=OSError("gone")), pytest.raises(OSError, match="gone"):
            connection.round()
    assert connection.progress.data_ns == confirmed_ns


def test_a_round_that_is_larger_than_the_journal_grows_it(disks):
    for disk in disks:
        disk.grow(disk.volumes[""], 20 << 20)
    with Connection(*disks) as connection:
        connection.round()
        write(disks[0], "", 0, random.Random(1).randbytes(17 << 20))
        connection.round()
    assert content(disks[1]) == content(disks[0])
    assert disks[1].volumes[JOURNAL].path.stat().st_blocks < 100


def test_a_comparison_finds_and_repairs_a_difference_even_beyond_a_smaller_source(disks):
    target = disks[1]
    with Connection(*disks) as connection:
        connection.round()
        target.grow(target.volumes[""], 2 * SIZE)
        for offset in (7, SIZE + 7, 2 * SIZE - 7):
            write(target, "", offset, b"wrong")
        for repair, chunks in ((False, 3), (True, 3), (False, 0)):
            connection.round(compare=True)
            assert asyncio.run(connection.transfer.compare(repair=repair)) == chunks * CHUNK_BYTES
    assert content(target) == (NOISE + bytes(SIZE), NOISE)


@pytest.mark.parametrize("data", [b"noise", *parts.pack([(SIZE, 1, b"x")]), *parts.pack([(0, 2, b"x")])])
def test_a_malformed_part_is_refused_before_it_reaches_the_journal(disks, data):
    with pytest.raises(OSError, match="damaged"):
        open_standby(disks[1]).call(rounds.Part("", data))


def test_a_disk_whose_promotion_a_restored_store_has_forgotten_can_be_promoted_again(disks):
    used, blank = disks
    write(blank, "", 0, bytes(4096))
    assert open_standby(used).call(rounds.Seal()).sizes == dict.fromkeys(NAMES, SIZE)
    assert not open_standby(blank).call(rounds.Seal()).sizes
    write(blank, "", 0, b"part of a first copy")
    assert not open_standby(blank, replace(LINK, term="second")).call(rounds.Seal()).sizes


@pytest.mark.parametrize("change", [{"restored": "1:snapshot"}, {"server": "other"}, {"volumes": {"data": 1}}])
def test_a_round_is_discarded_if_the_disk_was_rolled_back_or_changed_around_its_moment(monkeypatch, change):
    copies = Copies(vm="web", uuid="01234567", pool="default", server="first", epoch=1)
    before, after = (mock.Mock(copies=each, drained="") for each in (copies, replace(copies, **change)))
    monkeypatch.setattr(site_sessions, "_read_records", mock.AsyncMock(return_value=after))
    disk = mock.Mock(run=mock.AsyncMock(return_value=rounds.Round()))
    with pytest.raises(ImageRefused, match="have changed"):
        asyncio.run(site_sessions._Source(None, None, disk, "key", before).call(rounds.Begin()))


@pytest.mark.interpreted
@pytest.mark.parametrize("fault", ["step-down", "write error", "damaged journal"])
def test_a_round_that_the_standby_may_not_have_stored_is_not_reported(disks, monkeypatch, fault):
    source, target = disks

    def before_call(call):
        if not (connection.progress.data_ns and isinstance(call, rounds.Commit)):
            return
        if fault == "write error":
            monkeypatch.setattr(target.volumes[""], "write_batch", mock.Mock(side_effect=OSError))
        elif fault == "damaged journal":
            write(target, JOURNAL, (2 << 20) + 4, b"\0\0\0\0")  # the checksum of the first part
        else:
            monkeypatch.setattr(target, "flush_and_wait", lambda _: connection.standby.close())

    with Connection(source, target, before_call=before_call) as connection:
        connection.round()
        before = connection.progress.data_ns
        write(source, "", 0, b"new")
        with pytest.raises(OSError):
            connection.round()
        assert (connection.progress.data_ns, content(target)) == (before, (NOISE, NOISE))


@pytest.mark.interpreted
def test_a_seal_fails_if_the_primary_replica_steps_down_during_its_flush(disks, monkeypatch):
    standby = open_standby(disks[0])
    monkeypatch.setattr(disks[0], "flush_and_wait", lambda _: standby.close())
    with pytest.raises(OSError, match="another primary"):
        standby.call(rounds.Seal())


def test_a_source_that_steps_down_during_a_read_sends_no_data(disks, monkeypatch):
    with Connection(*disks) as connection:
        connection.sender.call(rounds.Begin())

        def read(_offset, length):
            connection.sender.closed = True
            return bytes(length), bytes(length // 1024)

        monkeypatch.setattr(disks[0].volumes[""], "read_blocks", read)
        with pytest.raises(OSError, match="another primary"):
            connection.sender.call(rounds.Read("", [0]))


def test_a_round_has_the_writes_that_followed_the_closing_of_a_volume(disks):
    with Connection(*disks) as connection:
        connection.round()
        disks[0].close()
        write(disks[0], "", 0, b"new")
        connection.round()
    assert content(disks[1]) == content(disks[0])


def test_a_restored_vm_whose_link_has_no_term_can_be_promoted(disks):
    restored = open_standby(disks[1], replace(LINK, term="", has_run=True))
    assert restored.call(rounds.Seal()).sizes.keys() == set(NAMES)

"""After a power cut at either site, in any step of a round, a promoted standby has a prefix of the guest's writes."""

import contextlib
import itertools

import pytest
from site_rig import NAMES, Connection, content, open_disk, open_standby, write

from plasmacloud.vmc.storage.builtin.sites.journal import Journal
from plasmacloud.vmc.storage.builtin.sites.parts import unpack
from plasmacloud.vmc.storage.shared.images import rounds

SIZE = 4096


def write_record(source, letter):
    for name in NAMES:
        write(source, name, 0, letter * 512)


def promote(directory):
    """Return what a guest would find after a promotion, or None if that is refused."""
    group = open_disk(directory)
    return content(group) if open_standby(group).call(rounds.Seal()).sizes else None


def record_rounds(crashes, tmp_path, letters, *, is_seeded):
    source, target = open_disk(tmp_path / "source", SIZE), open_disk(crashes.root, SIZE)
    with Connection(source, target) as connection:
        if is_seeded:
            write_record(source, b"0")
            connection.round()
        with crashes.recording(content(source) if is_seeded else None):
            for letter in letters:
                write_record(source, letter)
                connection.round()
                crashes.acknowledge(content(source))


def test_a_power_cut_at_the_standby_leaves_a_whole_round_or_no_first_copy(crashes, tmp_path):
    record_rounds(crashes, tmp_path, (b"a", b"b", b"c"), is_seeded=False)
    assert len(set(crashes.verify(lambda: promote(crashes.root)))) == 4


def test_a_power_cut_during_the_replay_after_a_kill_leaves_a_whole_round(crashes, tmp_path):
    record_rounds(crashes, tmp_path, (b"a",), is_seeded=True)
    crashes.verify_restarts(lambda: promote(crashes.root))


def test_a_canary_without_the_journal_fails(crashes, tmp_path, monkeypatch):
    def write_directly(journal, part):
        journal.write(volume := journal._group.volumes[part.volume], unpack(part.data, SIZE))
        journal.flush(volume)

    monkeypatch.setattr(Journal, "append", write_directly)
    record_rounds(crashes, tmp_path, (b"a",), is_seeded=True)
    with pytest.raises(AssertionError, match=r"recovered .* instead of"):
        crashes.verify(lambda: promote(crashes.root))


@pytest.mark.parametrize("catches_up", [False, True])
def test_the_loss_of_the_source_before_any_call_leaves_the_previous_round(tmp_path, monkeypatch, catches_up):
    monkeypatch.setattr("os.fdatasync", lambda _: None)
    source, target, left = open_disk(tmp_path / "a", SIZE), open_disk(tmp_path / "b", SIZE), -1

    def before_call(_):
        nonlocal left
        if (left := left - 1) == 0:
            raise ConnectionError

    for calls in itertools.count(1):
        with contextlib.suppress(ConnectionError), Connection(source, target, before_call=before_call) as connection:
            connection.round()
            previous, left = content(source), calls
            write_record(source, bytes([calls]))
            if catches_up:
                source.close()
            connection.round()
            break
        open_standby(target)
        assert content(target) == previous
    assert calls > 6


def test_a_source_that_has_lost_replicated_writes_in_a_power_cut_makes_the_standby_equal_again(crashes, tmp_path):
    source, target = open_disk(crashes.root, SIZE), open_disk(tmp_path / "target", SIZE)
    with Connection(source, target) as connection:
        connection.round()
        with crashes.recording(True):
            write_record(source, b"a")
        connection.round()

    def reconnect():
        write_record(target, b"a")
        with Connection(recovered := open_disk(crashes.root), target) as connection:
            connection.round()
        return content(recovered) == content(target)

    crashes.verify(reconnect)

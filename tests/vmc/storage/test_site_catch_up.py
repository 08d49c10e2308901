"""After an outage, a second site gets about what it has missed, and becomes current beside a busy guest."""

import asyncio
import collections
import contextlib
import random
import time

import pytest
from site_rig import NAMES, Connection, content, open_disk, write

from plasmacloud.vmc.sites import follower
from plasmacloud.vmc.storage.builtin.engine import recent_writes
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES, CHUNK_BYTES
from plasmacloud.vmc.storage.shared.images import rounds
from support.virtual_time import in_virtual_time, running

CHUNKS = 80
MBIT = 125_000


@pytest.fixture(autouse=True)
def no_syncs(monkeypatch):
    monkeypatch.setattr("os.fdatasync", lambda _: None)


@pytest.fixture
def disks(tmp_path):
    """Return a source that is full of incompressible data, and its current standby."""
    source, target = (open_disk(tmp_path / name, CHUNKS * CHUNK_BYTES) for name in "ab")
    write(source, "", 0, random.Random(0).randbytes(CHUNKS * CHUNK_BYTES))
    with Connection(source, target) as connection:
        connection.round()
    return source, target


def scatter(group, chunks):
    """Write one block into each chunk, and return the bytes written."""
    for chunk in chunks:
        write(group, "", chunk * CHUNK_BYTES + chunk % 16 * BLOCK_BYTES, random.randbytes(BLOCK_BYTES))
    return len(chunks) * BLOCK_BYTES


def catch_up(disks, **options):
    """Return the bytes that crossed the link in both directions, and the chunks that were compared."""
    with Connection(*disks, before_call=(calls := []).append, **options) as connection:
        connection.round()
    assert content(disks[1]) == content(disks[0])
    hashed = [chunk for call in calls if isinstance(call, rounds.Digests) for chunk in call.digests]
    return connection.link.carried_bytes, hashed


def cut_at_part(number):
    parts = iter(range(number))

    def cut(call):
        if isinstance(call, rounds.Part) and next(parts, None) is None:
            raise ConnectionError

    return cut


def test_a_link_outage_costs_the_missed_blocks_and_no_comparison(disks, monkeypatch):
    monkeypatch.setattr(recent_writes, "_JOURNAL_RANGES", 4)
    with Connection(*disks) as connection:
        for _ in range(3):
            scatter(disks[0], range(CHUNKS))
            connection.round()
        connection.round()  # An empty round is not committed.
    missed_bytes = scatter(disks[0], range(0, CHUNKS, 4))
    (recent := disks[0].volumes[""].changes.recent).compact()
    assert not any(journal.entries for journal in recent._rounds.values())
    for _ in range(5):
        with pytest.raises(ConnectionError), Connection(*disks, before_call=cut_at_part(0)) as connection:
            connection.round()
    assert len(recent._rounds) == 2
    sent_bytes, hashed = catch_up(disks)
    assert sent_bytes < 1.05 * missed_bytes
    assert not hashed


def test_a_source_that_has_lost_its_list_sends_only_the_blocks_that_differ(disks):
    missed_bytes = scatter(disks[0], range(CHUNKS))
    disks[0].close()
    sent_bytes, hashed = catch_up(disks)
    assert sent_bytes < 1.2 * missed_bytes
    assert hashed == list(range(CHUNKS))


def test_an_interrupted_catch_up_does_not_send_its_kept_part_again(disks):
    missed_bytes = scatter(disks[0], range(CHUNKS))
    with pytest.raises(ConnectionError), Connection(*disks, before_call=cut_at_part(1)) as connection:
        connection.round()
    missed_bytes += scatter(disks[0], [1]) - rounds.PART_BYTES * 0.9
    assert catch_up(disks)[0] < 1.1 * missed_bytes


def test_a_standby_that_has_gone_back_to_an_earlier_round_is_compared(disks):
    with Connection(*disks) as connection:
        journal, data = connection.standby._journal, content(disks[1])[0]
        header = journal.header
        for chunk in range(3):
            scatter(disks[0], [chunk])
            connection.round()
        write(disks[1], "", 0, data[: 3 * CHUNK_BYTES])
        journal.save(header)
    assert catch_up(disks)[1]


class SlowLink:
    """Delays each frame by its size and by half of the round trip, in either direction."""

    def __init__(self, channel, rate, round_trip_s):
        self._channel, self._rate, self._delay_s = channel, rate, round_trip_s / 2
        self._free_at, self._due = [0.0, 0.0], collections.deque()

    def _arrival(self, direction, sent_at, frame):
        self._free_at[direction] = max(self._free_at[direction], sent_at) + 1.05 * len(frame) / self._rate  # TCP, TLS
        return self._free_at[direction] + self._delay_s

    async def send(self, frame):
        await self._channel.send(frame)
        reply = await self._channel.receive()
        self._due.append((self._arrival(1, self._arrival(0, time.monotonic(), frame), reply), reply))

    async def receive(self):
        due, reply = self._due.popleft()
        await asyncio.sleep(due - time.monotonic())
        return reply


@pytest.mark.parametrize(
    ("rate", "round_trip_s", "outage_s", "loses_list"),
    [
        (MBIT, 0, 60, False),
        (5 * MBIT, 0.05, 12, True),
        (10 * MBIT, 0.05, 8, False),
        *(pytest.param(100 * MBIT, 0.05, 8, it, marks=pytest.mark.release("scenarios")) for it in (False, True)),
    ],
)
@in_virtual_time
async def test_a_standby_becomes_current_if_the_link_is_half_again_as_fast_as_the_guest(
    tmp_path, rate, round_trip_s, outage_s, loses_list
):
    source, target = (open_disk(tmp_path / name, 64 << 30) for name in "ab")
    chance, written = random.Random(1), []

    async def guest():
        while True:
            for offset in chance.sample(range(0, 64 << 30, BLOCK_BYTES), 8):
                write(source, NAMES[1], offset, chance.randbytes(BLOCK_BYTES))
                written.append(offset)
            await asyncio.sleep(8 * BLOCK_BYTES * 1.5 / rate)

    async def follow(connection):
        """Transfer a round as the follower does, and return the lag after it."""
        began_s = time.monotonic()
        await connection.transfer.begin()
        await connection.transfer.finish()
        lag_s = time.monotonic() - began_s
        await asyncio.sleep(max(follower._GAP_S, follower._ROUND_S - lag_s))
        return lag_s

    with Connection(source, target) as connection:
        await follow(connection)
    with contextlib.ExitStack() as stack:
        async with running(guest()):
            await asyncio.sleep(outage_s)
            if loses_list:
                source.close()
            connection = Connection(source, target, wrap=lambda link: SlowLink(link, rate, round_trip_s))
            stack.enter_context(connection)
            deadline_s = time.monotonic() + (6 if loses_list else 4) * outage_s  # The ideal is twice.
            while await follow(connection) > 2:
                assert time.monotonic() < deadline_s
        await follow(connection)
    assert connection.link.carried_bytes < 1.1 * len(written) * BLOCK_BYTES
    for offset in written[::10]:
        assert len({each.volumes[NAMES[1]].read(offset, BLOCK_BYTES) for each in (source, target)}) == 1

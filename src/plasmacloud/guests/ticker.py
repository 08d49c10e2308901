"""The ticker guest, which writes a counter to its disk, and a checker for that disk.

`IMAGE` is a boot sector (source: ``ticker.s``). With each tick of the BIOS clock, 18.2 a second, the guest writes a
counter: first to a ring log, then to a state sector, from which it continues after a restart. Sectors have
512 bytes::

    sector 0           the program, as in `IMAGE`
    sector 1           the state: the newest tick
    sectors 16 - 1023  the ring: tick N is in sector 16 + N % 1008, so the last 1008 ticks are there (55 seconds)

Each of these sectors begins with six little-endian numbers of 32 bits; the rest is 0::

    offset  0   magic: "TICK"
    offset  4   counter: 1 is the first tick, and none is left out
    offset  8   boot: how often the guest was started
    offset 12   the BIOS clock, as it was read
    offset 16   check: the exclusive or of all six numbers is 0
    offset 20   foreign: how often a guest found that another instance had overwritten its state

The guest prints ``T`` and the counter in hexadecimal when both writes were acknowledged: such a tick must be on the
disk. A start prints ``boot`` and the boot count. A tick whose write failed is tried again, with the same counter.

The guest reports problems as ``disk failed after N`` and ``second copy at N``, and refuses to continue after ``damaged
state N``. Two instances ran at once if an older boot follows a newer one in the ring, or if ``foreign`` is not 0.
"""

from collections.abc import Iterable
from pathlib import Path

import msgspec

IMAGE = Path(__file__).with_name("ticker.bin").read_bytes()
"""The boot sector. The disk it runs from needs at least `DISK_BYTES`."""

SECTOR_BYTES = 512
STATE_SECTOR = 1
RING_SECTOR = 16
RING_SECTORS = 1008
DISK_BYTES = (RING_SECTOR + RING_SECTORS) * SECTOR_BYTES
MAGIC = int.from_bytes(b"TICK", "little")


class Tick(msgspec.Struct, frozen=True):
    """One sector as the guest wrote it."""

    counter: int
    boot: int
    bios_ticks: int = 0
    foreign: int = 0


class TickLog(msgspec.Struct, frozen=True):
    """The contents of a ticker disk: the state, the ring in tick order, and the numbers of damaged sectors."""

    state: Tick | None
    ring: tuple[Tick, ...] = ()
    damaged: tuple[int, ...] = ()


def read_log(disk: bytes) -> TickLog:
    """Parse the log in a disk's bytes. Use `read_disk` if the guest is running."""
    state, damaged = None, []
    ring = []
    for sector in (STATE_SECTOR, *range(RING_SECTOR, RING_SECTOR + RING_SECTORS)):
        start = sector * SECTOR_BYTES
        words = [int.from_bytes(disk[at : at + 4], "little") for at in range(start, start + 24, 4)]
        if not any(words):
            continue
        magic, counter, boot, bios_ticks, check, foreign = words
        tick = Tick(counter, boot, bios_ticks, foreign)
        misplaced = sector != STATE_SECTOR and sector != RING_SECTOR + counter % RING_SECTORS
        if magic != MAGIC or check != magic ^ counter ^ boot ^ bios_ticks ^ foreign or misplaced:
            damaged.append(sector)
        elif sector == STATE_SECTOR:
            state = tick
        else:
            ring.append(tick)
    return TickLog(state, tuple(sorted(ring, key=lambda tick: tick.counter)), tuple(damaged))


def read_disk(path: Path) -> TickLog:
    """Read a consistent log from a raw disk whose guest may be running. Raises `OSError`."""
    with path.open("rb", buffering=0) as disk:
        log = read_log(disk.read(DISK_BYTES))
        for _ in range(20):
            disk.seek(0)
            again = read_log(disk.read(DISK_BYTES))
            if again.state == log.state:
                return log
            log = again
    return log


def find_flaws(log: TickLog, acknowledged: Iterable[Tick] = ()) -> tuple[str, ...]:
    """Describe what is wrong with a log. The result is empty if one guest ran at a time and no tick was lost.

    ``acknowledged`` are the ticks that the guest printed, with their boot number or 0 if unknown. Those that still fit
    in the ring must be present.
    """
    flaws = [f"sector {sector} is damaged" for sector in log.damaged]
    newest = log.ring[-1].counter if log.ring else 0
    if log.state is None:
        return (*flaws, "there are ticks, but no state") if log.ring else tuple(flaws)

    by_counter = {tick.counter: tick for tick in log.ring}
    flaws += [
        f"tick {counter} is missing"
        for counter in range(max(1, newest - RING_SECTORS + 1), newest + 1)
        if counter not in by_counter
    ]
    flaws += [
        f"tick {tick.counter} is from boot {tick.boot}, but the previous one from boot {before.boot}: two copies ran"
        for before, tick in zip(log.ring, log.ring[1:], strict=False)
        if tick.boot < before.boot
    ]
    # The ring is written first: power may have been lost between the two.
    if log.state.counter not in (newest, newest - 1):
        flaws.append(f"the state is at tick {log.state.counter}, the ring at {newest}")
    if log.ring and log.state.boot < log.ring[-1].boot:
        flaws.append(f"the state is from boot {log.state.boot}, the ring from boot {log.ring[-1].boot}: two copies ran")
    if log.state.foreign:
        flaws.append(f"a guest found {log.state.foreign} times that another copy had written")

    for tick in acknowledged:
        kept = by_counter.get(tick.counter)
        if tick.counter > newest or (kept is not None and tick.boot and kept.boot != tick.boot):
            flaws.append(f"tick {tick.counter} of boot {tick.boot or '?'} was acknowledged and is lost")
    return tuple(flaws)

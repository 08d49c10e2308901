"""Interrupts long work on a disk with two volumes, while a guest writes and trims, and then lets it finish.

`resumable_works` has the kinds of work. Each calls `Trial.step` wherever it can be interrupted.
"""

import contextlib
import enum
import functools
import itertools
import random
import secrets
from unittest import mock

from replica_rig import OPEN

from plasmacloud.vmc.storage.builtin.engine.answer import Answer
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES
from plasmacloud.vmc.storage.shared.images.volume_io import data_extents
from support.crashes import CrashHarness
from support.wait import DEADLINE_S

NAMES, SECTOR, AREAS, AREA_CHUNKS = ("", "data"), 512, 3, 3


class Ending(enum.Enum):
    """How an attempt ends. A kill and a power cut hit all machines, which then open their files again."""

    DISCONNECTION = "disconnection"
    KILL = "kill"
    POWER_CUT = "power-cut"


def sectors_of(name, pieces):
    """Return the sectors that are not zero, by volume and offset. ``pieces`` are aligned offsets with their data."""
    return {
        (name, offset + at): data[at : at + SECTOR]
        for offset, data in pieces
        for at in range(0, len(data), SECTOR)
        if data.count(0, at, at + SECTOR) < SECTOR
    }


def read_sectors(name, path, file, expected):
    """Read a volume or a stored file through its checksums, wherever it has data or should have some."""
    extents = data_extents(path, file.size_bytes) + [(at, SECTOR) for it, at in expected if it == name]
    return sectors_of(name, [(offset, file.read(offset, length)) for offset, length in extents])


class Guest:
    """Uses a few adjacent chunks in each of several distant areas. ``sectors`` is the plain copy of its disk."""

    def __init__(self, chance, stride_bytes):
        self.sectors, self._chance = {}, chance
        self.size_bytes = (AREAS - 1) * stride_bytes + AREA_CHUNKS * CHUNK_BYTES
        self._areas = range(0, self.size_bytes, stride_bytes)

    def fill(self, group, share=1):
        """Write a sector in about this share of the chunks."""
        for name, area, chunk in itertools.product(NAMES, self._areas, range(AREA_CHUNKS)):
            if self._chance.random() < share:
                self._write(group, name, area + chunk * CHUNK_BYTES, SECTOR, self._chance.randbytes(SECTOR))
        self._flush(group)

    def run(self, group):
        """Write sectors or trim a sector, a chunk or an area, on both volumes."""
        chance = self._chance
        for name in 2 * NAMES:
            area = chance.choice(self._areas)
            chunk = area + chance.randrange(AREA_CHUNKS) * CHUNK_BYTES
            sector = chunk + chance.choice([0, SECTOR, CHUNK_BYTES - SECTOR])
            if chance.random() < 0.6:
                self._write(group, name, sector, SECTOR, chance.randbytes(SECTOR))
            else:
                trims = (sector, SECTOR), (chunk, CHUNK_BYTES), (area, AREA_CHUNKS * CHUNK_BYTES)
                self._write(group, name, *chance.choice(trims), None)
        self._flush(group)

    def _write(self, group, name, offset, length, data):
        answer = Answer()
        group.write(OPEN, group.volumes[name], offset, length, data, answer.set_result)
        assert answer.result(DEADLINE_S) == 0
        kept = {key: it for key, it in self.sectors.items() if key[0] != name or not offset <= key[1] < offset + length}
        self.sectors = kept | sectors_of(name, [(offset, data or b"")])

    def _flush(self, group):
        for name in NAMES:
            group.flush_and_wait(group.volumes[name])


class Trial(contextlib.ExitStack):
    """One history of one piece of work. ``steps`` counts the steps of each attempt."""

    def __init__(self, kind, directory, seed, *, is_idle=False):
        super().__init__()
        directory.mkdir()
        self.chance, self.steps = random.Random(seed), []
        self._crashes, self._is_idle, self._is_recording = CrashHarness(directory), is_idle, False
        self._limit, self._history = None, [f"seed {seed}"]
        self.root, self.guest = self._crashes.root, Guest(self.chance, kind.stride_bytes)
        self._kind = kind

    def __enter__(self):
        for name, value in self._kind.scaled.items():
            self.enter_context(mock.patch(f"plasmacloud.{name}", value))
        self.work = self._kind(self)
        return self

    def __exit__(self, kind, error, traceback):
        if error is not None:
            error.add_note("History: " + "; ".join(self._history))
        return super().__exit__(kind, error, traceback)

    def step(self, *, may_write=True):
        """Let the guest run now and then, or raise the work's ``interruption`` if this attempt has ended."""
        if not self.steps:  # The work is still being prepared.
            return
        self.steps[-1] += 1
        if self._is_interrupted:
            raise self._kind.interruption("interrupted")
        if self.steps[-1] == self._limit:
            self.acknowledge()
        if may_write and self.work.runs_beside_guest and self.chance.random() < 0.1:
            self._run_guest()

    def step_before(self, owner, name, **options):
        """Make each call of this function a step."""
        function = getattr(owner, name)

        @functools.wraps(function)
        def stepping(*arguments, **keywords):
            self.step(**options)
            return function(*arguments, **keywords)

        self.enter_context(mock.patch.object(owner, name, stepping))

    @contextlib.contextmanager
    def uninterrupted(self):
        steps, self.steps = self.steps, []
        yield
        self.steps = steps

    def acknowledge(self):
        """Let a power cut happen only from now on."""
        if self._is_recording:
            self._crashes.acknowledge(None)

    def interrupt(self, after, ending):
        """End an attempt after this many steps, and let the guest run. Return False if the work finishes earlier."""
        self._history.append(f"{ending.value} after {after} steps")
        self._is_recording = ending is Ending.POWER_CUT
        with self._crashes.recording() if self._is_recording else contextlib.nullcontext():
            has_finished = self._attempt(after)
        self._is_recording = False
        if has_finished:
            return False
        if ending is Ending.POWER_CUT:
            self._history.append(self._crashes.cut_power(self.chance))
            boot = "plasmacloud.vmc.storage.builtin.engine.volume_checksums.boot_id"
            self.enter_context(mock.patch(boot, return_value=secrets.token_hex(4)))
        if ending is not Ending.DISCONNECTION:
            with self.uninterrupted():
                self.work.start()
        if self.work.lets_guest_start:
            self._run_guest()
        return True

    def finish(self):
        assert self._attempt(None)

    def check(self):
        expected = self.work.expected
        result = self.work.result(expected)
        differing = sorted(key for key in result.keys() | expected.keys() if result.get(key) != expected.get(key))
        assert not differing, f"these sectors differ from the plain copy: {differing}"

    @property
    def _is_interrupted(self):
        return self._limit is not None and self.steps[-1] > self._limit

    def _attempt(self, limit):
        self._limit = limit
        self.steps.append(0)
        try:
            self.work.attempt()
        except self._kind.interruption:
            if not self._is_interrupted:
                raise
            self.steps[-1] = limit
            return False
        finally:
            self._limit = None
        return True

    def _run_guest(self):
        if not self._is_idle:
            self._history.append("guest")
            self.guest.run(self.work.group)
            self.acknowledge()

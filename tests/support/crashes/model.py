"""What a power cut may leave of a directory tree. The model promises less than ext4 or XFS do.

- A sync of a file makes its data and size durable, but not its name. Otherwise each sector is either old or new.
- A sync of a directory makes its entries durable, but not its own name. Otherwise any changes of entries may be lost,
  except that those of one name keep their order. A rename is atomic, and a sync of either directory makes it durable.
"""

import itertools
import random
from typing import NamedTuple

SECTOR = 512
_SIZE = -2 * SECTOR  # stands for a file's size among the offsets of its sectors
_RANDOM_LOSSES = 3


class Node(NamedTuple):
    kind: str
    """One of file, directory and link."""
    identity: int | str
    """A file's inode, a directory's serial number, or a link's target."""


class Content(NamedTuple):
    size: int = 0
    sectors: frozenset = frozenset()
    """The offset and data of each sector that is not zero."""
    modified_ns: int = 0


ROOT = Node("directory", 0)


class State(NamedTuple):
    """The drive and the page cache at one moment. An entry is a pair of a directory and a name. Nothing is mutated."""

    entries: dict
    """The node of each durable entry, or None."""
    changes: tuple
    """The unsynced changes of entries, oldest first. Each is a dictionary like ``entries``."""
    durable: dict
    cached: dict
    """The `Content` of each file on the drive, and as programs see it."""

    def sync_all(self):
        return State(self._entries_with(range(len(self.changes))), (), self.cached, self.cached)

    def sync_file(self, file):
        return self._replace(durable=self.durable | {file: self.cached[file]})

    def sync_range(self, file, start, end):
        content = self._content_with(file, range(start - start % SECTOR, end, SECTOR))
        return self._replace(durable=self.durable | {file: content})

    def sync_directory(self, directory):
        own = {number for number, change in enumerate(self.changes) if any(entry[0] == directory for entry in change)}
        synced = self._with_dependencies(own, reversed(range(len(self.changes))))
        rest = tuple(change for number, change in enumerate(self.changes) if number not in synced)
        return self._replace(entries=self._entries_with(synced), changes=rest)

    def image(self, kept=frozenset()):
        """Return each path's node and content if only the ``kept`` parts of what is unsynced reach the drive."""
        children = {}
        for (directory, name), node in self._entries_with(part for part in kept if isinstance(part, int)).items():
            if node:
                children.setdefault(directory, []).append((name, node))
        offsets = {}
        for file, offset in (part for part in kept if not isinstance(part, int)):
            offsets.setdefault(file, set()).add(offset)

        def walk(directory, prefix):
            for name, node in children.get(directory, ()):
                yield prefix + name, (node, self._content_with(node, offsets.get(node, ())))
                yield from walk(node, f"{prefix}{name}/")

        return dict(walk(ROOT, ""))

    def images(self):
        """Yield the images with all data and each prefix of the changes, with each unit alone kept or lost, and torn.

        A unit is a change of entries, a file's size, or a run of adjacent sectors.
        """
        numbers, runs = range(len(self.changes)), list(self._unsynced_runs())
        units = [*([number] for number in numbers), *runs]
        parts = list(itertools.chain(*units))
        chance = random.Random(len(parts))
        choices = [set(), set(numbers), *({*parts} - {*numbers[count:]} for count in range(len(numbers) + 1))]
        choices += [{*parts} - self._with_dependencies(unit, numbers) for unit in units]
        samples = ([part for part in parts if chance.random() < 0.5] for _ in range(_RANDOM_LOSSES))
        choices += [self._with_dependencies(each, reversed(numbers)) for each in (*units, *samples)]
        return map(self.image, dict.fromkeys(map(frozenset, choices)))

    def random_image(self, chance):
        """Return an image with none, about half or all of what is unsynced."""
        numbers, share = range(len(self.changes)), chance.choice([0, 0.5, 1])
        kept = [part for part in itertools.chain(numbers, *self._unsynced_runs()) if chance.random() < share]
        return self.image(self._with_dependencies(kept, reversed(numbers)))

    def _with_dependencies(self, parts, order):
        """Add the changes that follow one of these parts in the given order, and share an entry with it."""
        parts, entries = set(parts), set()
        for number in order:
            if number in parts or not entries.isdisjoint(self.changes[number]):
                parts.add(number)
                entries.update(self.changes[number])
        return parts

    def _entries_with(self, numbers):
        return self.entries | {entry: node for each in sorted(numbers) for entry, node in self.changes[each].items()}

    def _unsynced_runs(self):
        named = {node for entries in (self.entries, *self.changes) for node in entries.values()}
        for file, new in self.cached.items():
            if file in named and (old := self.durable.get(file, Content())) != new:
                offsets = sorted({offset for offset, _ in old.sectors ^ new.sectors if offset < new.size})
                offsets += [_SIZE] * (old.size != new.size)
                for _, run in itertools.groupby(enumerate(offsets), lambda each: each[1] - each[0] * SECTOR):
                    yield [(file, offset) for _, offset in run]

    def _content_with(self, file, offsets):
        old = self.durable.get(file, Content())
        if not offsets:
            return old
        new = self.cached[file]
        size = new.size if _SIZE in offsets else max(old.size, min(new.size, max(offsets) + SECTOR))
        sectors = [each for each in old.sectors if each[0] not in offsets and each[0] < size]
        sectors += [each for each in new.sectors if each[0] in offsets]
        return Content(size, frozenset(sectors), new.modified_ns)

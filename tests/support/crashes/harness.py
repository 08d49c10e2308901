"""Records the crash points of real file operations, and recovers from each."""

import contextlib
import functools
import operator
import os
import re
import reprlib
import sys
import threading
from typing import NamedTuple
from unittest import mock

from support.crashes.model import State
from support.crashes.tree import Tree

_DATABASE = re.compile(r"(data|lock)\.mdb|.*\.db(-wal|-shm)?")
"""LMDB and SQLite sync in C, out of the harness's sight. Their writes count as durable, but their names do not."""
_RWF_DSYNC = getattr(os, "RWF_DSYNC", 0)


class _Point(NamedTuple):
    state: State
    allowed: range
    """The positions of the acknowledged values that a recovery may return."""
    where: str


class CrashHarness:
    """Watches the files below ``root`` in all threads of this process."""

    def __init__(self, directory):
        self.root, vault = directory.resolve() / "drive", directory / "inodes"
        self.root.mkdir()
        vault.mkdir()
        self._tree = Tree(self.root, vault)
        self._lock = threading.RLock()

    @contextlib.contextmanager
    def recording(self, initial=None):
        """Record the block. All existing files count as durable, and a recovery from them returns ``initial``."""
        self._state, self._entries = State({}, (), {}, {}), {}
        self._values, self._points, self._verified = [initial], [], set()
        self._observe()
        self._state = self._state.sync_all()
        with self._intercepting():
            yield
            self._add_point("at the end")

    def acknowledge(self, value):
        """Note that every recovery must now return ``value``. Since the previous acknowledgement, it already may."""
        with self._lock:
            self._values.append(value)
            self._add_point(f"after acknowledgement {len(self._values) - 1}", choices=1)

    def verify(self, recover, accepts=operator.contains):
        """Call ``recover`` after each power cut, and check ``accepts(allowed values, result)``. Return the results.

        The recorded code must have stopped, and released its locks.
        """
        assert len(self._points) > 1, "nothing was synced or acknowledged"
        return [result for point in self._points for result in self._verify(point, recover, accepts)]

    def cut_power(self, chance):
        """Leave the files as one random power cut since the last acknowledgement would. Return when it happened."""
        point = chance.choice([each for each in self._points if each.allowed.start == len(self._values) - 1])
        self._tree.restore(point.state.random_image(chance))
        return point.where

    def verify_restarts(self, recover):
        """Kill only the process at each crash point, and cut the power at each point of the recovery that follows.

        What a completed recovery has returned counts as acknowledged, because the process then acts on it.
        """
        recorded, count = self._points, len(self._values)
        for killed in recorded:
            self._tree.restore(killed.state.sync_all().image())
            self._state, self._entries, self._points = killed.state, self._tree.entries(), []
            with self._intercepting():
                result = recover()
                self._add_point("at the end")
            allowed = [each for each in killed.allowed if each < count and self._values[each] == result]
            assert allowed, f"recovered {result!r} after a kill {killed.where}"
            for point in self._points:
                positions = range(allowed[0], allowed[0] + 1) if point is self._points[-1] else killed.allowed
                where = f"{point.where}, in the recovery from a kill {killed.where}"
                self._verify(_Point(point.state, positions, where), recover, operator.contains)
        self._points = recorded

    def _verify(self, point, recover, accepts):
        allowed, results = self._values[point.allowed.start : point.allowed.stop], []
        for image in point.state.images():
            files = frozenset((name, node.kind, *content[:2]) for name, (node, content) in image.items())
            files |= {(name, node) for name, (node, _) in image.items() if node.kind == "link"}
            if any((files, each) in self._verified for each in (point.allowed, point.allowed[:1])):
                continue
            self._verified.add((files, point.allowed))
            self._tree.restore(image)
            try:
                with mock.patch.multiple(os, fsync=_skip_sync, fdatasync=_skip_sync, sync=_skip_sync):
                    results.append(result := recover())
                assert accepts(allowed, result), f"recovered {reprlib.repr(result)} instead of {reprlib.repr(allowed)}"
            except Exception as error:
                lost = sorted({name for name, _ in image.items() ^ point.state.sync_all().image().items()})
                error.add_note(f"The power was cut {point.where}.\nThese paths lost changes: {lost}")
                raise
        return results

    def _intercepting(self):
        wrappers = dict.fromkeys(("rename", "replace", "unlink", "remove", "rmdir"), self._change_entries)
        wrappers |= {"fsync": self._sync, "fdatasync": self._sync, "sync": self._sync_all, "pwritev": self._pwritev}
        return mock.patch.multiple(
            os, **{name: functools.partial(it, getattr(os, name)) for name, it in wrappers.items()}
        )

    def _change_entries(self, original, *arguments, **keywords):
        with self._lock:
            self._observe()
            original(*arguments, **keywords)
            if change := self._changed_entries():
                self._state = self._state._replace(changes=(*self._state.changes, change))

    def _sync(self, _original, descriptor):
        with self._lock:
            self._add_point(f"before the sync in {_callers()}")
            if (node := self._tree.node_of(descriptor)).kind == "directory":
                self._state = self._state.sync_directory(node)
            elif node in self._state.cached:
                self._state = self._state.sync_file(node)

    def _sync_all(self, _original):
        with self._lock:
            self._add_point(f"before the sync in {_callers()}")
            self._state = self._state.sync_all()

    def _pwritev(self, original, descriptor, buffers, offset, flags=0):
        with self._lock:
            count = original(descriptor, buffers, offset, flags & ~_RWF_DSYNC)
            if flags & _RWF_DSYNC:
                self._add_point(f"during the write in {_callers()}")
                if (node := self._tree.node_of(descriptor)) in self._state.cached:
                    self._state = self._state.sync_range(node, offset, offset + count)
            return count

    def _add_point(self, where, choices=2):
        with self._lock:
            self._observe()
            last = len(self._values) - 1
            self._points.append(_Point(self._state, range(last, last + choices), where))

    def _changed_entries(self):
        old, self._entries = self._entries, self._tree.entries()
        return {
            entry: self._entries.get(entry)
            for entry in old | self._entries
            if old.get(entry) != self._entries.get(entry)
        }

    def _observe(self):
        """Add the entries that were created and the data that was written since the last call, as unsynced."""
        changes = (*self._state.changes, *({entry: node} for entry, node in self._changed_entries().items()))
        durable, cached = dict(self._state.durable), dict(self._state.cached)
        for (_, name), node in self._entries.items():
            if node.kind == "file" and (content := self._tree.content(node)) != cached.get(node):
                cached[node] = content
                if _DATABASE.fullmatch(name):
                    durable[node] = content
        self._state = State(self._state.entries, changes, durable, cached)


def _skip_sync(*_):
    """Do nothing, because a real sync during a recovery would only take time."""


def _callers():
    frame, names = sys._getframe(2), []
    while frame and len(names) < 5:
        names.append(f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}")
        frame = frame.f_back
    return " < ".join(names)

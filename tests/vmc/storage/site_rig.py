"""A source and a standby in this process, connected by the real transfer."""

import asyncio
import contextlib
import threading

import msgspec
from msgspec.structs import replace
from replica_rig import METADATA, OPEN

from plasmacloud.vmc.model.site_roles import JOURNAL, JOURNAL_BYTES, Role, SiteLink
from plasmacloud.vmc.sites.records import StandbyProgress
from plasmacloud.vmc.sites.transfer import Throttle, Transfer
from plasmacloud.vmc.storage.builtin.disk.disk_files import DiskFiles
from plasmacloud.vmc.storage.builtin.files.directory import PoolDirectory
from plasmacloud.vmc.storage.builtin.sites.sender import Sender
from plasmacloud.vmc.storage.builtin.sites.standby import Standby
from plasmacloud.vmc.storage.shared.images import rounds

NAMES = ("", "data")
LINK = SiteLink(role=Role.STANDBY, term="first")


def open_disk(directory, size_bytes=0):
    """Open two volumes and a journal as a starting server does. With a size, create them."""
    directory.mkdir(exist_ok=True)
    with contextlib.closing(PoolDirectory(directory)) as pool:
        files = DiskFiles(pool, METADATA, pool.volumes().get("web-01234567", {}), lambda *_: None)
    for name in (*NAMES, JOURNAL) if size_bytes else ():
        files.create(name, JOURNAL_BYTES if name == JOURNAL else size_bytes).file()
    return files.group


def write(group, name, offset, data):
    """Write bytes, or a number of zeros."""
    length, data = (data, None) if isinstance(data, int) else (len(data), data)
    assert group.write(OPEN, group.volumes[name], offset, length, data, int) == 0


def content(group):
    return tuple(group.volumes[name].read(0, group.volumes[name].size_bytes) for name in NAMES)


def open_standby(group, link=LINK):
    standby = Standby(group, threading.Lock())
    standby.open(link)
    return standby


class Channel:
    def __init__(self, end, before_call):
        self.carried_bytes = 0
        self._end, self._before_call, self._replies = end, before_call, []

    async def send(self, frame):
        self._before_call(call := msgspec.msgpack.decode(frame, type=rounds.Call))
        self._replies.append(msgspec.msgpack.encode(self._end.call(call)))
        self.carried_bytes += len(frame) + len(self._replies[-1])

    async def receive(self):
        return self._replies.pop(0)


class Connection:
    """One connection. ``before_call`` sees each call to either end, and may raise to cut the link."""

    def __init__(self, source, target, link=LINK, before_call=lambda _: None, has_point=True, wrap=lambda link: link):
        self.sender, self.standby, self.progress = Sender(source, NAMES), open_standby(target, link), StandbyProgress()
        offered = rounds.Contents({name: source.volumes[name].size_bytes for name in NAMES}, b"definition")
        self.link = Channel(self.sender, before_call)
        local = Channel(self.standby, before_call)
        committed = replace(
            committed := self.standby.call(rounds.Describe()), point=committed.point if has_point else 0
        )
        self.transfer = Transfer(wrap(self.link), local, offered, committed, self.progress, Throttle())

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.sender.close()
        self.standby.close()

    def round(self, *, compare=False):
        """Transfer a round, and return the bytes that the source has sent."""
        before = self.progress.received_bytes
        asyncio.run(self.transfer.begin(compare=compare))
        asyncio.run(self.transfer.finish())
        return self.progress.received_bytes - before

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
OLD_PARTIES = ("source", "follower", "standby")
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


def _for_release_0_6(frame):
    """Drop the fields that a server of that release does not know."""

    def known(fields):
        return {key: each for key, each in fields.items() if key not in ("point", "blocks", "rest")}

    fields = known(msgspec.msgpack.decode(frame))
    return msgspec.msgpack.encode(fields | ({"contents": known(fields["contents"])} if "contents" in fields else {}))


class Channel:
    def __init__(self, end, before_call, is_old):
        self.carried_bytes = 0
        self._end, self._before_call, self._replies = end, before_call, []
        self._pass = _for_release_0_6 if is_old else bytes

    async def send(self, frame):
        self._before_call(call := msgspec.msgpack.decode(frame := self._pass(frame), type=rounds.Call))
        self._replies.append(self._pass(msgspec.msgpack.encode(self._end.call(call))))
        self.carried_bytes += len(frame) + len(self._replies[-1])

    async def receive(self):
        return self._replies.pop(0)


class Connection:
    """One connection. ``before_call`` sees each call to either end, and may raise to cut the link."""

    def __init__(self, source, target, link=LINK, before_call=lambda _: None, old=None, wrap=lambda link: link):
        self.sender, self.standby, self.progress = Sender(source, NAMES), open_standby(target, link), StandbyProgress()
        offered = rounds.Contents({name: source.volumes[name].size_bytes for name in NAMES}, b"definition")
        self.link = Channel(self.sender, before_call, old in ("source", "follower"))
        local = Channel(self.standby, before_call, old in ("standby", "follower"))
        committed = replace(committed := self.standby.call(rounds.Describe()), point=0 if old else committed.point)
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

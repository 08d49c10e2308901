"""The messages between `appliance` and its `worker` process. Each is MessagePack, after its length in four bytes."""

from typing import Final

import msgspec

MOST_MESSAGE_BYTES: Final = 128 << 20
READ_BYTES: Final = 2 << 20
"""libguestfs refuses messages of 4 MiB."""


class Launch(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Confine the process as ``user``, and boot with the exports of ``socket``. The result is a list of `Volume`."""

    appliance: str
    scratch: str
    socket: str
    disks: list[str]
    user: list[int]
    accelerator: str


class Volume(msgspec.Struct, frozen=True, kw_only=True):
    """A disk, a partition, a logical volume or a RAID array. ``content`` is its type according to blkid, if any."""

    name: bytes
    device: bytes
    size_bytes: int
    content: str


class Mount(msgspec.Struct, frozen=True, tag=True):
    """Replay a file system's journal, and mount it read-only at a new directory."""

    device: bytes
    content: str
    directory: bytes


class ListNames(msgspec.Struct, frozen=True, tag=True):
    """Return the sorted names in a directory, separated by zero bytes."""

    directory: bytes


class Describe(msgspec.Struct, frozen=True, tag=True):
    """Return the `Status` of each name, or None where it cannot be read."""

    directory: bytes
    names: list[bytes]


class Status(msgspec.Struct, frozen=True, array_like=True):
    mode: int
    uid: int
    gid: int
    size_bytes: int
    modified_s: int
    link: bytes = b""


class Read(msgspec.Struct, frozen=True, tag=True):
    """Return at most ``length`` bytes of a regular file."""

    path: bytes
    offset: int
    length: int


class Reply(msgspec.Struct, frozen=True):
    """The result of a request, or its ``error``. ``is_fatal`` means that the appliance has ended."""

    result: msgspec.Raw = msgspec.Raw(b"\xc0")
    error: str = ""
    errno: int = 0
    is_fatal: bool = False


Request = Launch | Mount | ListNames | Describe | Read


def framed(message: object) -> bytes:
    data = msgspec.msgpack.encode(message)
    return len(data).to_bytes(4) + data

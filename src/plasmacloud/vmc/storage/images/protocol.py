"""The protocol for importing, listing and deleting images. Each request is one connection to a storage server.

It is deliberately not HTTP, so that no web page can send a request. Requests and responses are lines of JSON. Once an
`ImportImage` is accepted, the image follows in parts, each a four-byte length and the data; a length of 0 ends it. The
server acknowledges each part, so the sender knows its progress and learns of a failure at once.
"""

import asyncio
import re
from typing import Final

import msgspec

from plasmacloud.base.errors import ExitCode, PlasmaError

PART_BYTES: Final = 1 << 20
LINE_BYTES: Final = 1 << 20
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


class ImageRefused(PlasmaError):
    """An image was not imported or deleted. Nothing has changed."""

    exit_code = ExitCode.NOT_EXECUTED


class ImportImage(msgspec.Struct, frozen=True, kw_only=True, tag="import"):
    """A request to import an image. The size and the hexadecimal SHA-256 are verified if they are given."""

    name: str
    size_bytes: int = 0
    sha256: str = ""
    replace: bool = False
    must_boot: bool = True
    """Refuse an image that cannot boot. A restore turns this off, because the data on the disk is still wanted."""


class DeleteImage(msgspec.Struct, frozen=True, kw_only=True, tag="delete"):
    """A request to delete an image. Disks that were created from it are not affected."""

    name: str


class ListImages(msgspec.Struct, frozen=True, tag="list"):
    """A request for all images of the server."""


class SendDisk(msgspec.Struct, frozen=True, kw_only=True, tag="send"):
    """A request for a point-in-time copy of a disk.

    The server sends empty responses while it copies, then one that describes the image, and then the image's bytes.
    """

    disk: str


# Clients of other releases compare these two texts, so they must not change.
GAVE_WAY: Final = "the disk was needed for a move or a failover meanwhile"
NOT_HERE: Final = "no server can copy its disk now: the VM has never run, or its second copy is being made"
Request = ImportImage | DeleteImage | ListImages | SendDisk


class ImageInfo(msgspec.Struct, frozen=True, kw_only=True):
    """An image in a listing. ``format`` is QEMU's name for it, and ``problem`` says why it is unusable."""

    name: str
    format: str = ""
    file_bytes: int = 0
    problem: str = ""


class Answer(msgspec.Struct, frozen=True, kw_only=True):
    """A response. An empty ``problem`` means that the request succeeded or may continue."""

    problem: str = ""
    hint: str = ""
    images: tuple[ImageInfo, ...] = ()


def check_image_name(name: str) -> str:
    """Return the name if it is valid for an image, or raise `ImageRefused`."""
    if _NAME.fullmatch(name):
        return name
    raise ImageRefused(f"{name!r} is not a valid image name", hint="use up to 63 letters, digits, '.', '_' and '-'")


async def read_line(reader: asyncio.StreamReader, kind: type[msgspec.Struct] | object) -> object:
    """Read the next request or response. Raises `msgspec.MsgspecError`, `ValueError` and `EOFError`."""
    line = await reader.readline()
    if not line.endswith(b"\n"):
        raise EOFError("the connection was closed")
    return msgspec.json.decode(line, type=kind)

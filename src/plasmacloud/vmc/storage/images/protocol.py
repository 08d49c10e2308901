"""How images come into a pool: each request is a connection to one of its servers. Not HTTP: no web page can ask.

A request is a line of JSON, and so is each answer. Behind `ImportImage`, once it is accepted, the image follows in
parts: four bytes with the length, then the data; a length of 0 ends it. Each part is answered, so whoever sends knows
what has arrived, and hears at once when it goes no further.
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
    """An image was not taken, or not deleted. Nothing has changed."""

    exit_code = ExitCode.NOT_EXECUTED


class ImportImage(msgspec.Struct, frozen=True, kw_only=True, tag="import"):
    """``size_bytes``: if it is known. ``sha256``: what it must have, in hexadecimal; empty: anything."""

    name: str
    size_bytes: int = 0
    sha256: str = ""
    replace: bool = False
    must_boot: bool = True
    """Refuse an image that cannot boot. A restore turns this off, because the data on the disk is still wanted."""


class DeleteImage(msgspec.Struct, frozen=True, kw_only=True, tag="delete"):
    """Disks that were made of it stay as they are."""

    name: str


class ListImages(msgspec.Struct, frozen=True, tag="list"):
    """All that the server has."""


class SendDisk(msgspec.Struct, frozen=True, kw_only=True, tag="send"):
    """A disk as it is now. Empty answers while it is copied; then one with the image, and its bytes behind that."""

    disk: str


GAVE_WAY: Final = "the disk was needed for a move or a failover meanwhile"
NOT_HERE: Final = "no server can copy its disk now: the VM has never run, or its second copy is being made"
Request = ImportImage | DeleteImage | ListImages | SendDisk


class ImageInfo(msgspec.Struct, frozen=True, kw_only=True):
    """``format``: as QEMU calls it. ``problem``: why no disk can be made of it."""

    name: str
    format: str = ""
    file_bytes: int = 0
    problem: str = ""


class Answer(msgspec.Struct, frozen=True, kw_only=True):
    """``problem`` empty: it is done, or may go on."""

    problem: str = ""
    hint: str = ""
    images: tuple[ImageInfo, ...] = ()


def check_image_name(name: str) -> str:
    """The name, if a file can have it. Raises `ImageRefused`."""
    if _NAME.fullmatch(name):
        return name
    raise ImageRefused(
        f"{name!r} cannot be the name of an image", hint="use letters, digits, '.', '_' and '-', up to 63"
    )


async def read_line(reader: asyncio.StreamReader, kind: type[msgspec.Struct] | object) -> object:
    """The next request or answer. Raises `msgspec.MsgspecError`, `ValueError` and `EOFError`."""
    line = await reader.readline()
    if not line.endswith(b"\n"):
        raise EOFError("the connection has ended")
    return msgspec.json.decode(line, type=kind)

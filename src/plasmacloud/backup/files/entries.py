"""The records of a backup's files, and the text form of their names. No I/O.

A guest's names are arbitrary bytes. As text, each backslash, unprintable character and byte that is not UTF-8 is
written ``\\xNN``, so every file can be shown safely, and be requested by the name that was shown.
"""

import re
from typing import Final, Literal

import msgspec

from plasmacloud.base.errors import ConfigError, ExitCode, PlasmaError, StorageError

Kind = Literal["file", "directory", "link", "special", "unknown"]
PAGE_ENTRIES: Final = 1000
_ESCAPE: Final = re.compile(rb"\\x([0-9a-f]{2})")


class NoSuchPath(PlasmaError):
    """A backup has nothing at a path."""

    exit_code = ExitCode.FAILED


class Unreadable(StorageError):
    """One file, directory or file system cannot be read. The others may still be."""


class FileEntry(msgspec.Struct, frozen=True, kw_only=True):
    """A file or a directory. ``problem`` says why it cannot be read.

    ``link`` is the target of a symbolic link. ``file_system`` is the type of an entry of the top directory.
    """

    name: str
    kind: Kind
    size_bytes: int = 0
    modified_s: int = 0
    mode: int = 0
    uid: int = 0
    gid: int = 0
    link: str = ""
    file_system: str = ""
    problem: str = ""


class FileListing(msgspec.Struct, frozen=True, kw_only=True):
    """The entries of a directory by name, or the entry of a file. With ``more``, further entries follow the last."""

    backup: str
    path: str
    entries: list[FileEntry]
    more: bool = False


class Failure(msgspec.Struct, frozen=True, tag="failure"):
    """The rest of the previous entry cannot be read."""

    problem: str


Record = FileEntry | bytes | Failure
"""A fetch yields each entry under its path below the fetched item's parent, followed by its data and any failure."""


def to_text(name: bytes) -> str:
    def escaped(char: str) -> str:
        return "".join(f"\\x{byte:02x}" for byte in char.encode(errors="surrogateescape"))

    return "".join(
        it if it.isprintable() and it != "\\" else escaped(it) for it in name.decode(errors="surrogateescape")
    )


def to_bytes(text: str) -> bytes:
    return _ESCAPE.sub(lambda match: bytes.fromhex(match[1].decode()), text.encode(errors="surrogateescape"))


def is_name(name: bytes) -> bool:
    """Return whether a name stands for something inside its directory."""
    return name not in (b"", b".", b"..") and b"/" not in name and b"\0" not in name


def split_path(path: str) -> list[bytes]:
    """Return the names in a path. Raises `ConfigError`."""
    names = [to_bytes(each) for each in path.split("/") if each]
    if not all(map(is_name, names)):
        raise ConfigError(f"invalid path {path!r}", hint="write it as a listing shows it, without . and ..")
    return names


def join_path(names: list[bytes]) -> str:
    return "/" + "/".join(map(to_text, names))

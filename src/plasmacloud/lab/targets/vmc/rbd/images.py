"""Reads RBD images with Ceph's own tool, so that no code under test is involved."""

import struct
from pathlib import Path
from typing import BinaryIO, Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.sandbox.ceph import LocalCeph

_BANNER: Final = b"rbd diff v1\n"


class ImageSeen(msgspec.Struct, frozen=True, array_like=True):
    namespace: str
    name: str


class _Access(msgspec.Struct, frozen=True):
    images: dict[str, ImageSeen]


class RbdExportSeen(msgspec.Struct, frozen=True):
    """The part of the record ``exports/VM`` that names the image of each volume."""

    rbd: _Access | None = None


def snapshot_names(ceph: LocalCeph, image: ImageSeen) -> list[str]:
    """Return the snapshots of an image, oldest first."""
    return [each["name"] for each in msgspec.json.decode(ceph.run("rbd", "snap", "ls", "--format=json", _spec(image)))]


def export_image(ceph: LocalCeph, image: ImageSeen, file: Path, snapshot: str = "") -> Path:
    """Copy an image to a sparse file, and return that. Unlike ``rbd export``, this does not read the holes."""
    diff = file.with_suffix(".diff")
    ceph.run("rbd", "export-diff", "--whole-object", "--no-progress", _spec(image, snapshot), diff)
    with diff.open("rb") as source, file.open("wb") as target:
        _apply_diff(source, target)
    diff.unlink()
    return file


def _spec(image: ImageSeen, snapshot: str = "") -> str:
    return "/".join(filter(None, (LocalCeph.pool, image.namespace, image.name))) + (snapshot and f"@{snapshot}")


def _apply_diff(source: BinaryIO, target: BinaryIO) -> None:
    if source.read(len(_BANNER)) != _BANNER:
        raise ConfigError("`rbd export-diff` has written an unknown format")
    while (tag := source.read(1)) != b"e":
        if tag == b"t":
            source.read(int.from_bytes(source.read(4), "little"))
        elif tag == b"s":
            target.truncate(int.from_bytes(source.read(8), "little"))
        elif tag in (b"w", b"z"):
            offset, length = struct.unpack("<QQ", source.read(16))
            target.seek(offset)
            target.write(source.read(length) if tag == b"w" else b"")
        else:
            raise ConfigError(f"`rbd export-diff` has written the unknown record {tag!r}")

"""The file that remembers the version of each of a server's images, so that an image is identified only once."""

import functools
from collections.abc import Mapping
from pathlib import Path

import msgspec

from plasmacloud.vmc.storage.builtin.decisions.catalog_steps import LocalImage


def versions_path(images: Path) -> Path:
    return images.parent / "image-versions.json"


def read_versions(images: Path) -> Mapping[str, LocalImage]:
    """Return the versions of the images in a directory by name, or nothing if they cannot be read."""
    try:
        return _decode(versions_path(images).read_bytes())
    except (OSError, msgspec.MsgspecError):
        return {}


@functools.lru_cache(maxsize=1)
def _decode(data: bytes) -> Mapping[str, LocalImage]:
    return msgspec.json.decode(data, type=dict[str, LocalImage])

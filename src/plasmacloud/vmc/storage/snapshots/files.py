"""The files of snapshots in a pool's directory.

::

    DIR/snapshots/ID/disk               the name of the disk that it was taken of
    DIR/snapshots/ID/root.raw           the root volume
    DIR/snapshots/ID/volume-NAME.raw    each other volume
    DIR/snapshots/ID/*.sums             the checksums of each volume

A snapshot is written to the directory ``ID.new``, which is renamed when all of it is on stable storage.
"""

import contextlib
import re
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.durable_file import sync_directory, write_durably
from plasmacloud.vmc.model.snapshots import SNAPSHOT_ID

_VOLUME: Final = re.compile(r"[a-z0-9_.-]*")


def volume_of_file(path: Path) -> str:
    return "" if path.stem == "root" else path.stem.removeprefix("volume-")


class SnapshotFiles:
    """The snapshots below a pool's directory. Methods block, and raise `OSError`, or `ConfigError` for a bad name."""

    def __init__(self, pool_directory: Path) -> None:
        self.directory = pool_directory / "snapshots"

    def path(self, snapshot_id: str, volume: str, *, draft: bool = False) -> Path:
        if not _VOLUME.fullmatch(volume):
            raise ConfigError(f"{volume!r} is not a valid volume name")
        return self._directory_of(snapshot_id, draft=draft) / (f"volume-{volume}.raw" if volume else "root.raw")

    def is_arriving(self, snapshot_id: str) -> bool:
        """Return whether the snapshot is being written."""
        return self._directory_of(snapshot_id, draft=True).exists()

    def stored(self, sizes: Mapping[str, Mapping[str, int]] | None = None) -> dict[str, tuple[str, frozenset[str]]]:
        """Return, by ID, the disk of each snapshot and the volumes whose files are not shorter than ``sizes``."""
        found = {}
        for marker in self.directory.glob("*/disk"):
            if not SNAPSHOT_ID.fullmatch(marker.parent.name):
                continue
            with contextlib.suppress(OSError):  # An unreadable snapshot is fetched again, like a missing one.
                expected = (sizes or {}).get(marker.parent.name, {})
                actual = {volume_of_file(path): path.stat().st_size for path in marker.parent.glob("*.raw")}
                volumes = frozenset(name for name, size in actual.items() if size >= expected.get(name, 0))
                found[marker.parent.name] = marker.read_text(errors="replace").strip(), volumes
        return found

    def begin(self, snapshot_id: str, disk: str) -> None:
        """Create an empty draft."""
        self.discard(snapshot_id)
        draft = self._directory_of(snapshot_id, draft=True)
        draft.mkdir(parents=True)
        write_durably(draft / "disk", f"{disk}\n".encode())

    def publish(self, snapshot_id: str) -> None:
        """Make a draft, whose files must be synced, the snapshot. It replaces what is left of a damaged copy."""
        draft, final = self._directory_of(snapshot_id, draft=True), self._directory_of(snapshot_id)
        sync_directory(draft)
        shutil.rmtree(final, ignore_errors=True)
        draft.rename(final)
        sync_directory(self.directory)
        sync_directory(self.directory.parent)

    def discard(self, snapshot_id: str) -> None:
        """Delete a draft."""
        shutil.rmtree(self._directory_of(snapshot_id, draft=True), ignore_errors=True)

    def discard_drafts(self) -> None:
        for draft in self.directory.glob("*.new"):
            shutil.rmtree(draft, ignore_errors=True)

    def remove(self, snapshot_id: str) -> None:
        """Delete a snapshot. It becomes a draft first, so that a crash leaves no partial snapshot."""
        self.discard(snapshot_id)
        if (final := self._directory_of(snapshot_id)).exists():
            final.rename(self._directory_of(snapshot_id, draft=True))
            sync_directory(self.directory)
            self.discard(snapshot_id)

    def _directory_of(self, snapshot_id: str, *, draft: bool = False) -> Path:
        if not SNAPSHOT_ID.fullmatch(snapshot_id):
            raise ConfigError(f"{snapshot_id!r} is not a valid snapshot ID")
        return self.directory / (f"{snapshot_id}.new" if draft else snapshot_id)

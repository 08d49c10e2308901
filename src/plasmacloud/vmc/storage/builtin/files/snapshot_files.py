"""The files of snapshots in a pool's directory.

::

    DIR/snapshots/ID/disk               the name of the disk that it was taken of; empty if it is for a single use
    DIR/snapshots/ID/root.raw           the root volume
    DIR/snapshots/ID/volume-NAME.raw    each other volume
    DIR/snapshots/ID/*.crc              the checksums of each volume, unless they are with it on a further drive
    DIR/snapshots/ID/*.taken            names the disk's volume that an uploaded file has become; see `upload_link`
    DIR/snapshots/ID.new/upload         the `UploadState` of a draft that a client or a fetch may continue

A snapshot is written to the directory ``ID.new``, which is renamed when all of it is on stable storage.
A volume on a further drive is a symbolic link; see `files.links`.
"""

import asyncio
import contextlib
import math
import re
import shutil
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.durable_file import sync_directory, write_durably
from plasmacloud.base.files.free_space import Fullness, measure
from plasmacloud.vmc.model.snapshots import SNAPSHOT_ID, Snapshot, parse_snapshot_image
from plasmacloud.vmc.storage.builtin.files.crc_file import crc_path
from plasmacloud.vmc.storage.builtin.files.drive_set import DriveSet, VolumeRequest
from plasmacloud.vmc.storage.builtin.files.links import data_path
from plasmacloud.vmc.storage.shared.images.formats import ImageError

_ARRIVE_S: Final = 20.0
"""The time within which this server starts to fetch the snapshot of a clone."""
_STALLED_S: Final = 150.0
FETCH: Final = "fetch"
"""The `UploadState.token` of a copy from another server."""
_POLL_S: Final = 0.2
_UPLOAD_KEPT_S: Final = 24 * 3600.0

_VOLUME: Final = re.compile(r"[a-z0-9_.-]*")


class UploadState(msgspec.Struct, frozen=True):
    """The writes of the `ImportSnapshot` with this token and these sizes are durable up to ``done_bytes``."""

    token: str
    sizes: dict[str, int]
    done_bytes: int


def volume_of_file(path: Path) -> str:
    return "" if path.stem == "root" else path.stem.removeprefix("volume-")


def volume_path(directory: Path, disk: str, volume: str) -> Path:
    return directory / "disks" / (f"{disk}@{volume}.raw" if volume else f"{disk}.raw")


def similar_files(path: Path, snapshots: Sequence[Snapshot]) -> list[Path]:
    """Return the files that probably share blocks with a snapshot's volume: later snapshots, and the live one."""
    for index, snapshot in enumerate(snapshots):
        if snapshot.id == path.parent.name:
            later = (path.parents[1] / it.id / path.name for it in snapshots[index + 1 :] if it.disk == snapshot.disk)
            return [*later, volume_path(path.parents[2], snapshot.disk, volume_of_file(path))]
    return []


class SnapshotFiles:
    """The snapshots below a pool's directory. Methods block, and raise `OSError`, or `ConfigError` for a bad name."""

    def __init__(self, pool_directory: Path, drives: DriveSet | None = None) -> None:
        self.drives = drives or DriveSet(pool_directory)
        self.directory = pool_directory / "snapshots"

    def path(self, snapshot_id: str, volume: str, *, draft: bool = False) -> Path:
        if not _VOLUME.fullmatch(volume):
            raise ConfigError(f"{volume!r} is not a valid volume name")
        return self._directory_of(snapshot_id, draft=draft) / (f"volume-{volume}.raw" if volume else "root.raw")

    async def await_volume(self, snapshot_id: str, volume: str, progress: Callable[[str], None]) -> Path:
        """Return a volume of a snapshot, once this server has it. Only a lack of progress ends the wait."""
        path, deadline = self.path(snapshot_id, volume), time.monotonic() + _ARRIVE_S
        while not path.exists():
            if self._idle_s(snapshot_id) < _STALLED_S:
                deadline = time.monotonic() + _ARRIVE_S
            elif time.monotonic() > deadline:
                raise ImageError(
                    "the snapshot that this VM is cloned from is deleted, or no server that has it is online"
                )
            progress("copying the snapshot from another server")
            await asyncio.sleep(_POLL_S)
        return path

    def uploaded_file(self, image: str) -> Path | None:
        """Return the file that an image name refers to, if it is an upload or a single-use snapshot."""
        if (source := parse_snapshot_image(image)) is not None:
            with contextlib.suppress(OSError):
                path = self.path(*source)
                if not path.with_name("disk").read_bytes().strip():
                    return path
        return None

    def is_arriving(self, snapshot_id: str) -> bool:
        """Return whether the snapshot is being written."""
        return self._directory_of(snapshot_id, draft=True).exists()

    def _idle_s(self, snapshot_id: str) -> float:
        """Return the time since a draft was last written."""
        with contextlib.suppress(OSError, ValueError):
            files = self._directory_of(snapshot_id, draft=True).iterdir()
            return abs(time.time() - max(path.stat().st_mtime for path in files if path.exists()))
        return math.inf

    def stored(self, sizes: Mapping[str, Mapping[str, int]] | None = None) -> dict[str, tuple[str, frozenset[str]]]:
        """Return, by ID, the disk of each snapshot and the volumes whose files are not shorter than ``sizes``."""
        found = {}
        for marker in self.directory.glob("*/disk"):
            if not SNAPSHOT_ID.fullmatch(marker.parent.name):
                continue
            with contextlib.suppress(OSError):  # An unreadable snapshot is fetched again, like a missing one.
                expected = (sizes or {}).get(marker.parent.name, {})
                actual = {volume_of_file(path): self._size_of(path) for path in marker.parent.glob("*.raw")}
                volumes = frozenset(name for name, size in actual.items() if size >= expected.get(name, 0))
                found[marker.parent.name] = marker.read_text(errors="replace").strip(), volumes
        return found

    def volumes(self, snapshot_id: str) -> frozenset[str]:
        """Return all volumes of a snapshot, including those on a drive that is not available."""
        return frozenset(map(volume_of_file, self._directory_of(snapshot_id).glob("*.raw")))

    def begin(self, snapshot_id: str, disk: str) -> None:
        """Create an empty draft."""
        self.discard(snapshot_id)
        draft = self._directory_of(snapshot_id, draft=True)
        draft.mkdir(parents=True)
        write_durably(draft / "disk", f"{disk}\n".encode())

    def allocate(
        self,
        snapshot_id: str,
        disk: str,
        sizes: Mapping[str, int],
        originals: Mapping[str, Path] | None = None,
        classes: Mapping[str, str] | None = None,
    ) -> dict[str, Path]:
        """Return the paths to write a draft's volumes to. Each is on the drive of its original, to allow reflinks."""
        paths = {volume: self.path(snapshot_id, volume, draft=True) for volume in sizes}
        for volume, path in paths.items() if self.drives.all else ():
            drive_class = (classes or {}).get(volume) or self.drives.request_of(disk, volume).drive_class
            request, beside = VolumeRequest(drive_class, sizes[volume]), None
            if originals and (original := originals.get(volume)):
                request, target = VolumeRequest(request.drive_class), data_path(original)
                beside = self.drives.holding(None if target == original else target)
            if (folder := self.drives.allocate(request, beside)) is not None:
                with self.drives.links.drafting(folder, path.name) as draft:
                    self.drives.links.publish(draft, path)
                paths[volume] = draft.file
        return paths

    def publish(self, snapshot_id: str) -> None:
        """Make a draft, whose files must be synced, the snapshot. It replaces what is left of a damaged copy."""
        draft, final = self._directory_of(snapshot_id, draft=True), self._directory_of(snapshot_id)
        (draft / "upload").unlink(missing_ok=True)
        sync_directory(draft)
        self._delete(final)
        draft.rename(final)
        sync_directory(self.directory)
        sync_directory(self.directory.parent)

    def discard(self, snapshot_id: str) -> None:
        """Delete a draft, or as much of it as a failing drive allows."""
        self._delete(self._directory_of(snapshot_id, draft=True))

    def record_upload(self, snapshot_id: str, state: UploadState) -> None:
        write_durably(self._directory_of(snapshot_id, draft=True) / "upload", msgspec.json.encode(state))

    def uploads(self) -> dict[str, UploadState]:
        """Return the drafts that are worth keeping: they are recent and whole, and their drives are not filling up."""
        uploads = {}
        for marker in self.directory.glob("*.new/upload"):
            with contextlib.suppress(OSError, ConfigError, msgspec.MsgspecError):
                name, state = marker.parent.stem, msgspec.json.decode(marker.read_bytes(), type=UploadState)
                sizes = {self.path(name, volume, draft=True): size for volume, size in state.sizes.items()}
                if self._idle_s(name) < _UPLOAD_KEPT_S and all(
                    self._size_of(path) == size
                    and crc_path(path).exists()
                    and measure(path).level() < Fullness.BACKFILLFULL
                    for path, size in sizes.items()
                ):
                    uploads[name] = state
        return uploads

    def drafts(self, recorded: Collection[str] | None = None) -> list[str]:
        """Return the IDs of the drafts that can be deleted. Resumable uploads and ``recorded`` fetches are kept."""
        names = {draft.stem for draft in self.directory.glob("*.new") if SNAPSHOT_ID.fullmatch(draft.stem)}
        uploads = self.uploads() if names else {}
        return sorted(
            names - {it for it in uploads if uploads[it].token != FETCH or recorded is None or it in recorded}
        )

    def discard_drafts(self) -> None:
        for snapshot_id in self.drafts():
            self.discard(snapshot_id)

    def abandon(self, snapshot_id: str) -> None:
        """Delete a draft, unless it is an upload that may be continued."""
        if snapshot_id not in self.uploads():
            self.discard(snapshot_id)

    def remove(self, snapshot_id: str) -> None:
        """Delete a snapshot. It becomes a draft first, so that a crash leaves no partial snapshot."""
        self.discard(snapshot_id)
        if (final := self._directory_of(snapshot_id)).exists():
            final.rename(self._directory_of(snapshot_id, draft=True))
            sync_directory(self.directory)
            self.discard(snapshot_id)

    def _size_of(self, path: Path) -> int:
        """Return the size of a volume, or -1 if its drive does not have it now."""
        if (target := data_path(path)) != path and (self.drives.has_failed(target) or not path.exists()):
            return -1
        return path.stat().st_size

    def _delete(self, directory: Path) -> None:
        with contextlib.suppress(OSError):
            for path in list(directory.glob("*.raw")):
                self.drives.links.discard(path)
        shutil.rmtree(directory, ignore_errors=True)

    def _directory_of(self, snapshot_id: str, *, draft: bool = False) -> Path:
        if not SNAPSHOT_ID.fullmatch(snapshot_id):
            raise ConfigError(f"{snapshot_id!r} is not a valid snapshot ID")
        return self.directory / (f"{snapshot_id}.new" if draft else snapshot_id)

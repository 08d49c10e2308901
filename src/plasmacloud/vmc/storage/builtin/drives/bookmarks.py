"""Records how far each unfinished drive move has come. All functions block, and raise ``OSError``.

A bookmark keeps its draft from being deleted with the trash. It is removed durably before the draft is published, so
it can never lead to a file that is in use.
"""

import contextlib
from pathlib import Path

import msgspec

from plasmacloud.base.files.durable_file import create_directory_durably, sync_directory, write_durably
from plasmacloud.vmc.storage.builtin.files.links import Links


class Bookmark(msgspec.Struct, frozen=True, kw_only=True):
    """Below ``offset``, the draft equals the file at ``path``, except for what was written in ``period`` or later."""

    path: str
    folder: str = ""  # the target's `Drive.folder`
    token: str = ""  # the name of the draft's entry in the trash
    origin: str = ""  # identifies the volume's change log, or the version of a file that does not change
    period: int = 0
    offset: int = 0
    copied_bytes: int = 0
    unread: dict[int, bytes] = {}  # by block for which the draft has only a placeholder: the CRC that marks it as bad

    @property
    def target(self) -> Path | None:
        return Path(self.folder) if self.folder else None


def save(links: Links, bookmark: Bookmark) -> None:
    create_directory_durably(links.bookmarks)
    write_durably(links.bookmarks / bookmark.token, msgspec.json.encode(bookmark))


def remove(links: Links, token: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        (links.bookmarks / token).unlink()
        sync_directory(links.bookmarks)


def load(links: Links) -> dict[Path, Bookmark]:
    """Return the bookmarks by the file that moves, and remove the unusable ones. No move may be running."""
    found: dict[Path, Bookmark] = {}
    for file in list(links.bookmarks.glob("*")):
        with contextlib.suppress(msgspec.MsgspecError):
            bookmark = msgspec.json.decode(file.read_bytes(), type=Bookmark)
            if bookmark.token == file.name and found.setdefault(Path(bookmark.path), bookmark) is bookmark:
                continue
        remove(links, file.name)
    return found

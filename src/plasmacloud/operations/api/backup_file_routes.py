"""The routes that list and download the files in a backup of a VM."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from typing import Annotated, Final, Literal
from urllib.parse import quote

from litestar import Controller, get
from litestar.params import QueryParameter
from litestar.response import Stream

from plasmacloud.backup.catalog.registry import NoSuchDestination
from plasmacloud.backup.catalog.vm_backups import find_backups
from plasmacloud.backup.files.browser import FileBrowser, browsing
from plasmacloud.backup.files.entries import FileEntry, FileListing, NoSuchPath, join_path, split_path, to_bytes
from plasmacloud.backup.files.sessions import FileSessions, SessionKey, TooManySessions
from plasmacloud.backup.files.streams import as_content, as_records, as_tar
from plasmacloud.backup.holds import hold_id, holding
from plasmacloud.backup.services.restore_plan import NoSuchBackup, RestoreRequest, choose_backup
from plasmacloud.base.errors import PlasmaError, StorageError
from plasmacloud.base.problems import CONFLICT, NOT_FOUND, STORE, Problem
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import needs
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.identity.projects import project_of
from plasmacloud.identity.request_notes import current_notes
from plasmacloud.operations.api.backup_routes import Backups
from plasmacloud.vmc.api.auth import SECRET

_REFUSALS: Final = refusals(NOT_FOUND, CONFLICT, STORE)
_AS_DISK_DOWNLOAD: Final = SECRET | needs("vm.export")
_STALLED_S: Final = 300.0

Format = Literal["auto", "tar", "records"]
_Path = Annotated[str, QueryParameter(name="path", description="The path, as listings show it.")]
_Destination = Annotated[str, QueryParameter(name="destination", description="Use only the backups there.")]
_After = Annotated[str, QueryParameter(name="after", description="The last name of the previous page.")]
_Format = Annotated[Format, QueryParameter(name="format", description="`records` is internal to the `plasma` command.")]


class BackupFileRoutes(Controller):
    """Routes for the files in a VM's backup. The first request boots an appliance, which serves the next ones too."""

    path = "/v1/vms/{name:str}/backups/{backup:str}/files"
    tags = ["backups"]  # noqa: RUF012 - Litestar's convention

    @get("/", summary="List files in a backup", responses=_REFUSALS, opt=_AS_DISK_DOWNLOAD)
    async def list_backup_files(
        self,
        name: str,
        backup: str,
        client: Client,
        backups: Backups,
        file_sessions: FileSessions,
        path: _Path = "/",
        after: _After = "",
        destination: _Destination = "",
    ) -> FileListing:
        """Return up to 1,000 entries of a directory. The top directory has the backup's file systems."""
        names = _audited_path(path)
        with _refusing():
            async with _opened(client, backups, file_sessions, name, backup, destination) as browser:
                return await browser.listing(names, to_bytes(after))

    @get(
        "/content",
        summary="Download a file or a directory from a backup",
        media_type="application/octet-stream",
        responses=_REFUSALS,
        opt=_AS_DISK_DOWNLOAD,
    )
    async def download_backup_files(
        self,
        name: str,
        backup: str,
        client: Client,
        backups: Backups,
        file_sessions: FileSessions,
        path: _Path,
        destination: _Destination = "",
        encoding: _Format = "auto",
    ) -> Stream:
        """Return a file's content, or a tar archive of anything else. At unreadable data, the connection is aborted."""
        names, headers = _audited_path(path), {"X-Content-Type-Options": "nosniff"}

        async def parts() -> AsyncGenerator[bytes, None]:
            async with _opened(client, backups, file_sessions, name, backup, destination) as browser:
                entry = await browser.find(names)
                is_plain = encoding == "auto" and entry.kind == "file"
                headers.update(_describe(entry, is_plain=is_plain) if encoding != "records" else {})
                encode = as_content if is_plain else as_records if encoding == "records" else as_tar
                async with contextlib.aclosing(browser.fetch(names)) as records:
                    async for part in encode(records):
                        yield part

        with _refusing():
            return Stream(await _started(parts()), headers=headers)


def _audited_path(path: str) -> list[bytes]:
    names = split_path(path)
    current_notes().details = join_path(names)
    return names


def _describe(entry: FileEntry, *, is_plain: bool) -> dict[str, str]:
    disposition = f"attachment; filename*=UTF-8''{quote(entry.name, safe='')}{'' if is_plain else '.tar'}"
    return {"Content-Disposition": disposition} | ({"Content-Length": str(entry.size_bytes)} if is_plain else {})


@contextlib.contextmanager
def _refusing() -> Iterator[None]:
    try:
        yield
    except (NoSuchBackup, NoSuchPath) as error:
        raise Problem(NOT_FOUND, str(error), hint=error.hint) from None
    except (StorageError, NoSuchDestination, TooManySessions) as error:
        raise Problem(CONFLICT, str(error), hint=error.hint, exit_code=int(error.exit_code)) from None


@contextlib.asynccontextmanager
async def _opened(
    client: Client, backups: Backups, sessions: FileSessions, vm: str, name: str, destination: str
) -> AsyncIterator[FileBrowser]:
    """Hold a backup and yield its browser. An idle appliance reads nothing, so it needs no hold."""
    history = await find_backups(client, backups, vm)
    chosen = choose_backup(history, name, RestoreRequest(destination=destination), partial=True)
    if chosen.home is None:
        raise StorageError(f"{chosen.backup.name} at {chosen.destination.label} cannot be read: {chosen.error}")
    source = chosen.home.below(chosen.folder), chosen.backup, chosen.destination.read_key(), chosen.folder
    key = SessionKey(project_of(vm), chosen.destination.place, chosen.folder, hold_id(chosen.backup))
    async with holding(client, *source[:2], "file restore"), sessions.use(key, lambda: browsing(*source)) as browser:
        yield browser


async def _started(parts: AsyncGenerator[bytes, None]) -> AsyncIterator[bytes]:
    """Raise any error before the first part, while it can still be answered, and return all parts.

    They are produced by a task of their own, which releases its hold and its appliance also if the response is never
    sent, stalls or is cancelled. The last part follows that, because the client may disconnect as soon as it has it.
    """
    queue = asyncio.Queue[bytes | Exception | None](1)

    async def produce() -> None:
        held, end, has_begun = None, None, False
        try:
            async with contextlib.aclosing(parts):
                async for part in parts:
                    if held is not None:
                        await asyncio.wait_for(queue.put(held), _STALLED_S)
                        has_begun = True
                    held = part
        except Exception as error:  # noqa: BLE001 - the consumer raises it
            end = error
        try:
            if end is None or (has_begun and isinstance(end, PlasmaError)):  # This part may mark the failure.
                await asyncio.wait_for(queue.put(held or b""), _STALLED_S)
            await asyncio.wait_for(queue.put(end), _STALLED_S)
        except TimeoutError as error:
            queue.get_nowait()
            queue.put_nowait(error)

    async def consume() -> AsyncGenerator[bytes, None]:
        try:
            while (part := await queue.get()) is not None:
                if isinstance(part, Exception):
                    raise part
                yield part
        finally:
            producer.cancel()

    async def chain(first: bytes) -> AsyncIterator[bytes]:
        async with contextlib.aclosing(rest):
            yield first
            async for part in rest:
                yield part

    producer, rest = asyncio.create_task(produce()), consume()
    return chain(await anext(rest))

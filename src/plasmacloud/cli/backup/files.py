"""`browse` and `fetch-files`: the files in a VM's backup, through the API or directly from a destination."""

import asyncio
import contextlib
import stat
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.throttling import throttled
from plasmacloud.base.units import format_size
from plasmacloud.cli.backup.options import CREDENTIALS, KEY, print_progress
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command, run_remotely
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import Columns, format_time, print_listing, print_result, safe
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.cli.vm.options import vm_argument
from plasmacloud.identity.api_paths import at

if TYPE_CHECKING:
    from plasmacloud.backup.files.browser import FileBrowser
    from plasmacloud.backup.files.entries import FileEntry, FileListing, Record
    from plasmacloud.backup.files.extraction import Extracted
    from plasmacloud.cli.common.cloud.api_connection import ApiConnection

_BOOT_S: Final = 1800.0
_SILENT_S: Final = 3.0
_TYPES: Final = {"file": "-", "directory": "d", "link": "l"}
_BACKUP = click.option("--backup", "name", default="", metavar="NAME", help="[default: the newest verified backup]")
_DESTINATION = click.option("--destination", default="", metavar="NAME", help="Use only the backups there.")
_TO = click.option(
    "--to",
    "target",
    type=click.Path(file_okay=False, path_type=Path),
    default=".",
    metavar="DIR",
    help="The directory to write into.  [default: the current one]",
)


@click.command(epilog=examples("plasma vm backup browse web1", "plasma vm backup browse web1 /root.part1/etc"))
@vm_argument
@click.argument("path", default="/")
@_BACKUP
@_DESTINATION
@project_command("vm")
def browse_of_vm(settings: CloudSettings, vm: str, path: str, name: str, destination: str) -> None:
    """List a directory in a backup. Without PATH, list the backup's file systems, with which every path begins."""

    async def work(api: "ApiConnection") -> "list[FileEntry]":
        pinned = name

        async def page(after: str) -> "FileListing":
            nonlocal pinned
            listing = await _request_listing(
                api, vm, pinned, {"path": path, "after": after, "destination": destination}
            )
            pinned = listing.backup
            return listing

        return await _all_pages(page)

    _print_entries(run_remotely(settings.api_servers(), work), settings.output, path)


@click.command(epilog=examples("plasma vm backup fetch-files web1 /root.part1/etc/nginx --to restored"))
@vm_argument
@click.argument("path")
@_TO
@_BACKUP
@_DESTINATION
@project_command("vm")
def fetch_files_of_vm(settings: CloudSettings, vm: str, path: str, target: Path, name: str, destination: str) -> int:
    """Copy a file or a directory from a backup to this computer. Nothing is overwritten.

    The exit code is 7 if some files cannot be read. They are named, and all others are written.
    """
    from plasmacloud.backup.files.streams import decode_records
    from plasmacloud.client.errors import Unavailable
    from plasmacloud.common.http_api.http_session import HttpFailed

    _check_target(path, target)
    query = {"path": path, "destination": destination}

    async def work(api: "ApiConnection") -> "tuple[str, Extracted]":
        backup = (await _request_listing(api, vm, name, query | {"after": "\\xff"})).backup  # It may wait for a boot.
        try:
            async with api.stream(
                at("vms", vm, "backups", backup, "files", "content"), query | {"format": "records"}
            ) as it:
                records = decode_records(lambda size: asyncio.wait_for(it.content.readexactly(size), _BOOT_S))
                return backup, await _extract(records, target)
        except (HttpFailed, EOFError, TimeoutError) as error:
            hint = "the files that were written are complete; fetch again into another directory"
            raise Unavailable(f"the download was interrupted: {str(error) or 'no data arrives'}", hint=hint) from None

    return _report(*run_remotely(settings.api_servers(), work), settings.output)


@click.command(epilog=examples("plasma backup browse /mnt/nas/plasma web1 /root.part1/etc --key-file backup.key"))
@click.argument("place")
@click.argument("vm")
@click.argument("path", default="/")
@_BACKUP
@KEY
@CREDENTIALS
@cluster_command
def browse(settings: Settings, path: str, **source: Any) -> None:
    """List a directory in a VM's backup. Without PATH, list its file systems, with which every path begins.

    The command needs no cluster, but libguestfs on this computer.
    """
    from plasmacloud.backup.files.entries import split_path, to_bytes

    names, opening = split_path(path), _open(settings, **source)

    async def work() -> "list[FileEntry]":
        async with opening as browser:
            return await _all_pages(lambda after: browser.listing(names, to_bytes(after)))

    _print_entries(asyncio.run(work()), settings.output, path)


@click.command(epilog=examples("plasma backup fetch-files /mnt/nas/plasma web1 /root.part1/etc --key-file backup.key"))
@click.argument("place")
@click.argument("vm")
@click.argument("path")
@_TO
@_BACKUP
@KEY
@CREDENTIALS
@cluster_command
def fetch_files(settings: Settings, path: str, target: Path, **source: Any) -> int:
    """Copy a file or a directory from a VM's backup. Nothing is overwritten.

    The command needs no cluster, but libguestfs on this computer. The exit code is 7 if some files cannot be read.
    They are named, and all others are written.
    """
    names, opening = _check_target(path, target), _open(settings, **source)

    async def work() -> "tuple[str, Extracted]":
        async with opening as browser, contextlib.aclosing(browser.fetch(names)) as records:
            return browser.backup, await _extract(records, target)

    return _report(*asyncio.run(work()), settings.output)


def _open(
    settings: Settings, place: str, vm: str, name: str, **files: Path | None
) -> "contextlib.AbstractAsyncContextManager[FileBrowser]":
    from plasmacloud.backup.files.browser import browsing
    from plasmacloud.cli.backup.restore import find_backup, holding_if_configured
    from plasmacloud.vmc.service.vms import check_name

    folder = f"vms/{check_name(vm)}"
    home, backup, key = find_backup(place, folder, name or None, **files)

    @contextlib.asynccontextmanager
    async def opening() -> "AsyncIterator[FileBrowser]":
        errors.say(f"starting an appliance that reads {backup.name}")
        async with (
            holding_if_configured(settings, home, backup, "file restore"),
            browsing(home, backup, key, folder) as browser,
        ):
            yield browser

    return opening()


async def _request_listing(api: "ApiConnection", vm: str, name: str, query: dict[str, str]) -> "FileListing":
    from plasmacloud.backup.files.entries import FileListing

    path = at("vms", vm, "backups", name or "latest", "files")
    note = "waiting for the appliance that reads the backup; without KVM, it may need a minute to start"
    timer = asyncio.get_running_loop().call_later(_SILENT_S, errors.say, note)
    try:
        return await api.call("GET", path, FileListing, query=query, within_s=_BOOT_S)
    finally:
        timer.cancel()


async def _all_pages(page: "Callable[[str], Awaitable[FileListing]]") -> "list[FileEntry]":
    listing = await page("")
    entries = list(listing.entries)
    while listing.more:
        entries += (listing := await page(entries[-1].name)).entries
    errors.say(f"{safe(listing.path)} in {safe(listing.backup)}:")
    return entries


def _print_entries(entries: "list[FileEntry]", output: str, path: str) -> None:
    columns: Columns[FileEntry] = {
        "MODE": lambda it: _TYPES.get(it.kind, "?") + stat.filemode(it.mode)[1:],
        "SIZE": lambda it: format_size(it.size_bytes) if it.kind == "file" else None,
        "MODIFIED": lambda it: format_time(it.modified_s) if 0 < it.modified_s < 1 << 37 else None,
        "NAME": lambda it: safe(f"{it.name} -> {it.link}" if it.link else it.name),
    }
    if not path.strip("/"):
        columns = {
            "PATH": lambda it: safe(f"/{it.name}"),
            "TYPE": lambda it: safe(it.file_system),
            "SIZE": lambda it: format_size(it.size_bytes),
        }
    if any(each.problem for each in entries):
        columns = {**columns, "CANNOT BE READ": lambda it: safe(it.problem)}
    print_listing(entries, output, columns, empty="the directory is empty")


def _check_target(path: str, target: Path) -> list[bytes]:
    from plasmacloud.backup.files.entries import split_path
    from plasmacloud.backup.files.extraction import check_unused

    if not (names := split_path(path)):
        raise click.UsageError("PATH must begin with one of the file systems that `browse` lists")
    check_unused(target, names[-1])
    return names


async def _extract(records: "AsyncIterator[Record]", target: Path) -> "Extracted":
    from plasmacloud.backup.files.extraction import extract

    async def with_progress() -> "AsyncIterator[Record]":
        show, done_bytes = throttled(print_progress), 0
        async for record in records:
            if isinstance(record, bytes):
                show("fetched", done_bytes := done_bytes + len(record))
            yield record

    return await extract(with_progress(), target, lambda text: errors.say(safe(text)))


def _report(backup: str, result: "Extracted", output: str) -> int:
    files = f"{result.files} file{'' if result.files == 1 else 's'}"
    text = f"wrote {files} ({format_size(result.size_bytes)}) from {safe(backup)} to {safe(result.path)}"
    print_result(result, output, text + (f"; {result.failed} could not be fetched" if result.failed else ""))
    return ExitCode.STORAGE if result.failed else ExitCode.OK

"""`plasma image`: import, create, list and delete disk images."""

import asyncio
import contextlib
import os
import re
import sys
import time
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final
from urllib.parse import urlsplit

import click

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.units import format_duration, format_size
from plasmacloud.cli.common import completion, errors
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.common.settings import Settings, Size, cluster_command
from plasmacloud.cli.storage.transfer_progress import TransferProgress
from plasmacloud.cli.vm.progress import safe

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.vmc.service.images import Imported
    from plasmacloud.vmc.storage.images.ova import Appliance
    from plasmacloud.vmc.storage.images.protocol import ImageInfo

_READ_BYTES: Final = 1 << 20
_SHA256: Final = re.compile(r"[0-9A-Fa-f]{64}")


class _NotSent(PlasmaError):
    """An import or deletion was refused or aborted."""

    exit_code = ExitCode.NOT_EXECUTED


@click.group(
    cls=LazyGroup,
    epilog=examples("plasma image import debian-13-genericcloud-amd64.qcow2 --as debian", "plasma image list"),
)
def image() -> None:
    """Manage the images from which VM disks are created."""


@image.command(
    "import",
    epilog=examples(
        "plasma image import debian-13-genericcloud-amd64.qcow2 --as debian",
        "plasma image import https://cloud.example/debian-13.qcow2 --as debian --sha256 9f86d0…",
        "plasma image import s3://images/debian-13.qcow2 --as debian",
        "plasma image import fedora.raw.xz --as fedora",
        "plasma image import debian-13-amd64-netinst.iso --as debian-installer",
        "plasma image import appliance.ova --as appliance",
    ),
)
@click.argument("source", metavar="FILE|URL")
@click.option("--as", "name", required=True, metavar="NAME", help="Name of the image.")
@click.option("--pool", default="default", show_default=True, help="Import into all servers of this pool.")
@click.option("--sha256", default="", metavar="HEX", help="Expected SHA-256 of the file, before it is unpacked.")
@click.option("--replace", is_flag=True, help="Replace an image of the same name. Existing disks are unaffected.")
@click.option("--max-size", type=Size(), default="100GiB", show_default=True, metavar="SIZE", help="Size limit.")
@click.option("--data-disk", is_flag=True, help="Accept an image that cannot boot, for use as a further disk.")
@cluster_command
def import_image(
    settings: Settings, source: str, name: str, pool: str, sha256: str, replace: bool, max_size: int, data_disk: bool
) -> None:
    """Import an image into a pool: raw, qcow2, vmdk, vhdx, vdi, vhd, an ISO file or an OVA.

    Files compressed with xz, zstd, gzip or bzip2 are unpacked on the way. The further disks of an OVA become the images
    NAME-disk2, NAME-disk3 and so on.

    The data passes through this machine, even for a URL; - reads standard input. The image can be used once it has been
    fully transferred and validated. Ctrl-C discards the partial upload.
    """
    if sha256 and not _SHA256.fullmatch(sha256):
        raise click.UsageError("--sha256 takes 64 hexadecimal digits")

    async def work(client: "Client") -> "Imported":
        from plasmacloud.vmc.service.images import image_servers, import_file, until_known
        from plasmacloud.vmc.storage.images.protocol import ImportImage

        places = (await image_servers(client, pool, settings.tls))[pool]
        async with _opened(source) as (size_bytes, data):
            request = ImportImage(
                name=name, size_bytes=size_bytes, sha256=sha256, replace=replace, must_boot=not data_disk
            )
            imported = await import_file(places, request, _with_progress(data, size_bytes), max_size)
        for each in imported.images:
            await until_known(client, pool, each.name, each)
        return imported

    began_s = time.monotonic()
    images, appliance = settings.run(work)
    took = format_duration(time.monotonic() - began_s)
    if settings.output != "table":
        first, *others = (_document(each, pool) for each in images)
        hardware = appliance and {"cpus": appliance.cpus, "memory_mib": appliance.memory_mib, "uefi": appliance.uefi}
        emit(first | ({"further_disks": others, "appliance": hardware} if appliance else {}), settings.output)
        return
    for each in images:
        kind = f"{each.format}, needs UEFI" if each.needs_uefi else each.format
        click.echo(f"{each.name}: {kind}, {format_size(each.file_bytes)}, in pool {pool} after {took}")
    if appliance is not None:
        errors.say(f"the OVA describes a VM like this: {_launch_command(images, appliance, pool)}")


def _document(info: "ImageInfo", pool: str) -> dict[str, Any]:
    return {
        "name": info.name,
        "pool": pool,
        "format": info.format,
        "file_bytes": info.file_bytes,
        "needs_uefi": info.needs_uefi,
    }


def _launch_command(images: "tuple[ImageInfo, ...]", appliance: "Appliance", pool: str) -> str:
    words = [f"plasma vm launch {images[0].name} NAME"]
    words += [f"--pool {pool}"] if pool != "default" else []
    words += [f"--cpus {appliance.cpus}"] if appliance.cpus else []
    words += [f"--memory {appliance.memory_mib}MiB"] if appliance.memory_mib else []
    words += ["--firmware uefi"] if appliance.uefi else []
    return " ".join(words)


async def _with_progress(data: AsyncIterator[bytes], size_bytes: int) -> AsyncIterator[bytes]:
    progress, arrived = TransferProgress(), 0
    async for each in data:
        yield each
        progress.tell(arrived := arrived + len(each), size_bytes)


@image.command(
    "create",
    epilog=examples(
        "plasma image create web-base --from-vm web1", "plasma image create db-base --from-vm db1 --snapshot clean"
    ),
)
@click.argument("name")
@click.option("--from-vm", "vm", required=True, metavar="VM", shell_complete=completion.vms, help="The VM to copy.")
@click.option("--snapshot", default="", metavar="NAME", help="Copy this snapshot instead of the current state.")
@click.option("--disk", default="root", show_default=True, metavar="NAME", help="The disk to copy.")
@click.option("--replace", is_flag=True, help="Replace an image of the same name. Existing disks are unaffected.")
@cluster_command
def create(settings: Settings, name: str, vm: str, snapshot: str, disk: str, replace: bool) -> None:
    """Make an image from a VM's disk, in the VM's pool. The VM may keep running.

    The image contains everything on that disk, including SSH host keys and other secrets.
    """
    from plasmacloud.vmc.service.snapshots.copies import save_image

    began_s, tell = time.monotonic(), TransferProgress().tell
    pool, done = settings.run(
        lambda client: save_image(
            client, vm, name, settings.tls, snapshot=snapshot, disk=disk, replace=replace, progress=tell
        )
    )
    if settings.output != "table":
        emit(_document(done, pool), settings.output)
        return
    took = format_duration(time.monotonic() - began_s)
    click.echo(f"{done.name}: {done.format}, {format_size(done.file_bytes)}, in pool {pool} after {took}")


@image.command("list", epilog=examples("plasma image list", "plasma image list --pool fast -o json"))
@click.option("--pool", default="", help="List only this pool.")
@cluster_command
def list_images(settings: Settings, pool: str) -> None:
    """List the images of all pools, with the size of their files."""

    async def work(client: "Client") -> "dict[str, Mapping[str, tuple[ImageInfo, ...]]]":
        from plasmacloud.vmc.service.images import image_servers, list_everywhere

        servers = await image_servers(client, pool, settings.tls)
        return {name: await list_everywhere(places) for name, places in servers.items()}

    rows = [row for name, there in settings.run(work).items() for row in _rows(name, there)]
    if settings.output != "table":
        emit(rows, settings.output)
        return
    cells = [
        [safe(row["name"]), safe(row["pool"]), row["format"] or "-", format_size(row["file_bytes"]), safe(_note(row))]
        for row in rows
    ]
    table(["NAME", "POOL", "FORMAT", "SIZE", "NOTE"], cells)


@image.command("delete", epilog=examples("plasma image delete debian"))
@click.argument("name")
@click.option("--pool", default="default", show_default=True, help="Pool that holds the image.")
@click.option("--force", is_flag=True, help="Delete even if a VM that was never started needs it.")
@cluster_command
def delete(settings: Settings, name: str, pool: str, force: bool) -> None:
    """Delete an image. Disks created from it are unaffected."""

    async def work(client: "Client") -> None:
        from plasmacloud.vmc.service.images import delete_everywhere, image_servers
        from plasmacloud.vmc.service.vms import read_inventory

        places = (await image_servers(client, pool, settings.tls))[pool]
        needing = [
            vm.name
            for vm in (await read_inventory(client)).vms.values()
            if vm.spec
            and vm.spec.pool == pool
            and not vm.highest_generation
            and name in (vm.spec.image, *(volume.image for volume in vm.spec.volumes))
        ]
        if needing and not force:
            said = f"VM {needing[0]} still needs image {name} to create its disk"
            raise _NotSent(said, hint="start or delete the VM first, or use --force")
        await delete_everywhere(places, name)

    settings.run(work)
    if settings.output != "table":
        emit({"name": name, "pool": pool, "state": "deleted"}, settings.output)
        return
    click.echo(f"{name}: deleted")


def _rows(pool: str, there: "Mapping[str, tuple[ImageInfo, ...]]") -> list[dict[str, Any]]:
    """Return one row per image, merged across the pool's servers."""
    rows: dict[str, dict[str, Any]] = {}
    for address, images in there.items():
        for each in images:
            new = _document(each, pool)
            row = rows.setdefault(each.name, {**new, "problem": each.problem or None, "missing_at": [*there]})
            row["missing_at"].remove(address)
    return [rows[name] for name in sorted(rows)]


def _note(row: Mapping[str, Any]) -> str:
    missing = f"missing on {', '.join(row['missing_at'])} until it has been copied there" if row["missing_at"] else ""
    return row["problem"] or missing or ("needs UEFI" if row["needs_uefi"] else "-")


@contextlib.asynccontextmanager
async def _opened(source: str) -> AsyncIterator[tuple[int, AsyncIterator[bytes]]]:
    """Open an image source, and yield its size (0 if unknown) and its data."""
    if urlsplit(source).scheme in ("http", "https"):
        from plasmacloud.common.http_api.http_download import download

        async with download(source) as answer:
            yield answer.size_bytes, answer.parts()
        return
    if source.startswith("s3://"):
        from plasmacloud.common.s3_protocol.accounts import find_account, parse_path
        from plasmacloud.common.s3_protocol.client import S3Client

        async with S3Client(find_account()) as s3, s3.open("GET", parse_path(source)) as found:
            yield found.content_length or 0, found.content.iter_any()
        return
    if source == "-":
        yield 0, _read(sys.stdin.buffer)
        return
    with _open(source) as file:
        yield os.fstat(file.fileno()).st_size, _read(file)


def _open(source: str) -> BinaryIO:
    try:
        return Path(source).open("rb")
    except OSError as error:
        raise _NotSent(f"{source} cannot be read: {error.strerror}") from error


async def _read(file: BinaryIO) -> AsyncIterator[bytes]:
    while data := await asyncio.to_thread(file.read, _READ_BYTES):
        yield data

"""`plasma image`: import, create, list, share and delete disk images."""

import asyncio
import contextlib
import os
import re
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final
from urllib.parse import urlsplit

import click

from plasmacloud.base.errors import ExitCode, PlasmaError, reported_as
from plasmacloud.base.units import format_duration, format_size
from plasmacloud.cli.common import completion, errors
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.confirmation import confirm_loss, yes_option
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import Columns, emit, print_listing, print_result, safe
from plasmacloud.cli.common.settings import Size
from plasmacloud.cli.storage.transfer_progress import TransferProgress
from plasmacloud.identity.api_paths import at

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud
    from plasmacloud.vmc.service.importing.ova import Appliance
    from plasmacloud.vmc.service.requests.image_requests import ListedImage, UploadedImages
    from plasmacloud.vmc.storage.shared.images.protocol import ImageInfo

_READ_BYTES: Final = 1 << 20
_SHA256: Final = re.compile(r"[0-9A-Fa-f]{64}")


class _NotSent(PlasmaError):
    """The source of an import cannot be read."""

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
@option("--as", "name", required=True, metavar="NAME", help="Name of the image.")
@option("--pool", default="default", help="Import into all servers of this pool.")
@option("--sha256", default="", metavar="HEX", help="Expected SHA-256 of the file, before it is unpacked.")
@option("--replace", is_flag=True, help="Replace an image of the same name. Existing disks are unaffected.")
@option("--max-size", type=Size(), default="100GiB", metavar="SIZE", help="Size limit.")
@option("--data-disk", is_flag=True, help="Accept an image that cannot boot, for use as a further disk.")
@option(
    "--no-cloud-init", is_flag=True, help="Give its VMs no cloud-init disk by default: the guest is already set up."
)
@project_command("name")
def import_image(settings: CloudSettings, source: str, pool: str, sha256: str, max_size: int, **fields: Any) -> None:
    """Import an image into a pool: raw, qcow2, vmdk, vhdx, vdi, vhd, an ISO file or an OVA.

    Files compressed with xz, zstd, gzip or bzip2 are unpacked on the way. The further disks of an OVA become the images
    NAME-disk2, NAME-disk3 and so on. To create the VM that an OVA describes, use `plasma vm import`.

    The data passes through this machine, even for a URL; - reads standard input. The image can be used once it has been
    fully transferred and validated. Ctrl-C discards the partial upload.
    """
    if sha256 and not _SHA256.fullmatch(sha256):
        raise click.UsageError("--sha256 takes 64 hexadecimal digits")

    async def work(cloud: "Cloud") -> "UploadedImages":
        from plasmacloud.base.memory.allocator import keep_large_buffers
        from plasmacloud.vmc.service.requests.image_requests import ImageUpload

        keep_large_buffers()
        async with _opened(source) as (size_bytes, data):
            upload = ImageUpload(pool=pool, size_bytes=size_bytes, sha256=sha256, max_bytes=max_size, **fields)
            return await cloud.upload_image(upload, _with_progress(data, size_bytes))

    began_s = time.monotonic()
    uploaded = settings.run(work)
    images, appliance = uploaded.images, uploaded.appliance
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
        caveat = "" if appliance.launch_options else ", apart from its NICs and further disks"
        errors.say(f"the OVA describes a VM like this{caveat}: {_launch_command(images, appliance, pool)}")
        errors.say("`plasma vm import` creates the whole VM in one step, and lists what it cannot carry over")


@image.command(
    "download", epilog=examples("plasma image download https://cloud.example/debian.qcow2 --as debian --checksum 9f8…")
)
@click.argument("url")
@option("--as", "name", required=True, metavar="NAME", help="Name of the image.")
@option("--checksum", required=True, metavar="HEX", help="SHA-256 or SHA-512 of the file, before it is unpacked.")
@option("--pool", default="default", help="Import into all servers of this pool.")
@option("--no-cloud-init", is_flag=True, help="Give its VMs no cloud-init disk by default.")
@project_command("name")
def download_image(settings: CloudSettings, name: str, **body: Any) -> None:
    """Let the cluster download and import an image. Only its administrators may do this.

    The server uses no proxy, and refuses its own addresses and link-local ones. Ctrl-C discards the partial download.
    """
    result = settings.follow(at("images", name, "download"), body)
    lines = (f"{it['name']}: {it['format']}, {format_size(it['file_bytes'])}" for it in result["images"])
    print_result(result, settings.output, "\n".join(lines))


def _document(info: "ImageInfo", pool: str) -> dict[str, Any]:
    return {
        "name": info.name,
        "pool": pool,
        "format": info.format,
        "file_bytes": info.file_bytes,
        "needs_uefi": info.needs_uefi,
    }


def _launch_command(images: "tuple[ImageInfo, ...]", appliance: "Appliance", pool: str) -> str:
    words = [f"plasma vm create {images[0].name} NAME"]
    words += [f"--pool {pool}"] if pool != "default" else []
    words += [f"--cpus {appliance.cpus}"] if appliance.cpus else []
    words += [f"--memory {appliance.memory_mib}MiB"] if appliance.memory_mib else []
    words += appliance.launch_options or (["--firmware uefi"] if appliance.uefi else [])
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
@option("--from-vm", "vm", required=True, metavar="VM", shell_complete=completion.vms, help="The VM to copy.")
@option("--snapshot", default="", metavar="NAME", help="Copy this snapshot instead of the current state.")
@option("--disk", default="root", metavar="NAME", help="The disk to copy.")
@option("--replace", is_flag=True, help="Replace an image of the same name. Existing disks are unaffected.")
@option("--no-cloud-init", is_flag=True, help="Give its VMs no cloud-init disk by default.")
@project_command("vm")
def create(settings: CloudSettings, name: str, vm: str, snapshot: str, disk: str, **flags: bool) -> None:
    """Make an image from a VM's disk, in the VM's pool. The VM may keep running.

    The image contains everything on that disk, including SSH host keys and other secrets.
    """
    name = settings.qualify(name, beside=vm)
    began_s, tell = time.monotonic(), TransferProgress().tell
    pool, done = settings.run(lambda cloud: cloud.save_image(vm, name, snapshot, disk, tell, **flags))
    took = format_duration(time.monotonic() - began_s)
    text = f"{done.name}: {done.format}, {format_size(done.file_bytes)}, in pool {pool} after {took}"
    print_result(_document(done, pool), settings.output, text)


@image.command("list", epilog=examples("plasma image list", "plasma image list --pool fast -o json"))
@option("--pool", default="", help="List only this pool.")
@project_command()
def list_images(settings: CloudSettings, pool: str) -> None:
    """List the images of all pools. All projects can use the shared ones."""
    from plasmacloud.vmc.service.requests.image_requests import ListedImage

    found = settings.call("GET", "/v1/images", list[ListedImage], query={"pool": pool})
    columns: Columns[ListedImage] = {
        "NAME": lambda it: safe(it.name),
        "POOL": lambda it: safe(it.pool),
        "FORMAT": lambda it: it.format,
        "SIZE": lambda it: format_size(it.file_bytes),
        "SHARED": lambda it: "yes" if it.shared else "no",
        "NOTE": lambda it: safe(_note(it)),
    }
    print_listing([it for it in found if it.shared or settings.selects(it.name)], settings.output, columns)


@image.command("set", epilog=examples("plasma image set debian --shared", "plasma image set payroll-base --private"))
@click.argument("name")
@option("--shared/--private", default=None, help="Let all projects list and launch the image, or only its own.")
@option("--pool", default="default", help="Pool that holds the image.")
@project_command("name")
def set_image(settings: CloudSettings, name: str, pool: str, shared: bool | None) -> None:
    """Share an image of the project default with all projects, or make it private again.

    The users of every project can read everything in a shared image. Existing disks are unaffected.
    """
    from plasmacloud.vmc.storage.shared.images.protocol import check_image_name

    if shared is None:
        raise click.UsageError("nothing to change: pass --shared or --private")
    settings.call("PATCH", at("images", check_image_name(name)), object, {"shared": shared}, query={"pool": pool})
    text = f"{name}: {'shared with all projects' if shared else 'private'}"
    print_result({"name": name, "pool": pool, "shared": shared}, settings.output, text)


@image.command("delete", epilog=examples("plasma image delete debian"))
@click.argument("name")
@option("--pool", default="default", help="Pool that holds the image.")
@option("--force", is_flag=True, help="Delete even if a VM that was never started needs it.")
@yes_option
@project_command("name")
def delete(settings: CloudSettings, name: str, pool: str, force: bool, yes: bool) -> None:
    """Delete an image. Disks created from it are unaffected."""
    from plasmacloud.vmc.storage.shared.images.protocol import check_image_name

    confirm_loss(settings, f"the image {name} in the pool {pool}", yes=yes)
    check_image_name(name)
    settings.call("DELETE", at("images", name), object, query={"pool": pool, "force": force})
    print_result({"name": name, "pool": pool, "state": "deleted"}, settings.output, f"{name}: deleted")


def _note(row: "ListedImage") -> str:
    missing = f"missing on {', '.join(row.missing_at)} until it has been copied there" if row.missing_at else ""
    if re.search(r" has no boot (sector|code)\b", row.problem or ""):  # It may have been imported with --data-disk.
        return missing or "not bootable; usable as a data disk"
    return row.problem or missing or ("needs UEFI" if row.needs_uefi else "-")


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
    with reported_as(_NotSent, f"{source} cannot be read"):
        return Path(source).open("rb")


async def _read(file: BinaryIO) -> AsyncIterator[bytes]:
    while data := await asyncio.to_thread(file.read, _READ_BYTES):
        yield data

"""The client for image operations. They go to all servers of a pool, since any of them may have to create disks."""

import asyncio
import contextlib
import hashlib
import ssl
from collections.abc import AsyncIterator, Callable, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.units import format_size
from plasmacloud.identity.projects import project_of, qualify, short_name
from plasmacloud.vmc.model.image_catalog import IMAGES, decode_entry
from plasmacloud.vmc.model.records import IMAGE_SERVERS, POOLS, ImageServer, decode_record
from plasmacloud.vmc.model.storage_records import PoolRecord
from plasmacloud.vmc.service.importing.archives import identify_non_disk
from plasmacloud.vmc.service.importing.description import SourceVm
from plasmacloud.vmc.service.importing.ova import Appliance, OvaReader, is_archive
from plasmacloud.vmc.service.importing.ovf import describe_appliance
from plasmacloud.vmc.service.importing.unpacking import ByteStream, decompressed
from plasmacloud.vmc.storage.shared.chunks import is_zero
from plasmacloud.vmc.storage.shared.images.connection import (
    Connection,
    ImageEndpoint,
    ask,
    commit,
    failure_of_change,
    open_volumes,
)
from plasmacloud.vmc.storage.shared.images.pipeline import read_pieces, transfer
from plasmacloud.vmc.storage.shared.images.protocol import (
    HOLE,
    Answer,
    DeleteImage,
    ImageInfo,
    ImageRefused,
    ImportImage,
    ListImages,
    ReadImage,
)

if TYPE_CHECKING:
    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client

_HEAD_BYTES: Final = 4096
_KNOWN_S: Final = 5.0


async def image_servers(
    client: "Client", pool: str = "", tls: "TlsFiles | None" = None
) -> dict[str, list[ImageEndpoint]]:
    """Return the image endpoints by pool, using the client certificates in ``tls``. Raises `ImageRefused` if none."""
    found: dict[str, list[ImageEndpoint]] = {}
    context: ssl.SSLContext | None = None
    for kv in await client.get(IMAGE_SERVERS + (f"{pool}/" if pool else ""), prefix=True):
        server = decode_record(kv.value, ImageServer)
        if server.tls and context is None:  # Loading the certificates costs more than a request.
            context = _context(tls, server.address)
        place = ImageEndpoint(server.address, context if server.tls else None, server.server, server.shared)
        found.setdefault(server.pool, []).append(place)
    if not found:
        raise ImageRefused(
            f"no server of the pool {pool!r} is online" if pool else "no pool is online", hint="see `plasma pool list`"
        )
    return found


def _context(tls: "TlsFiles | None", address: str) -> ssl.SSLContext:
    if tls is None:
        raise ImageRefused(f"the pool's server at {address} requires TLS", hint="pass --cacert, --cert and --key")
    from plasmacloud.base.tls import ClientTls

    return ClientTls(tls, protocols=()).context


async def list_everywhere(places: list[ImageEndpoint]) -> Mapping[str, tuple[ImageInfo, ...]]:
    """Return the images on each server, by address."""
    if _is_shared(places):
        _, images = await _first_to_respond(places)
        return {place.address: images for place in places}
    answers = await asyncio.gather(*(ask(place, ListImages()) for place in places))
    return {place.address: answer.images for place, answer in zip(places, answers, strict=True)}


def _is_shared(places: list[ImageEndpoint]) -> bool:
    return len(places) > 1 and all(place.shared for place in places)


async def _first_to_respond(places: list[ImageEndpoint]) -> tuple[ImageEndpoint, tuple[ImageInfo, ...]]:
    """Return the first server that lists its images, with those images. Raises `ImageRefused` if none does."""
    requests = {asyncio.create_task(ask(place, ListImages())): place for place in places}
    try:
        pending = set(requests)
        while True:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            request = min(done, key=lambda each: each.exception() is not None)
            if request.exception() is None or not pending:
                return requests[request], request.result().images
    finally:
        await cancel_all(*requests)


async def recipients(places: list[ImageEndpoint]) -> list[ImageEndpoint]:
    """Return the servers that must carry out a change of the pool's images."""
    return [(await _first_to_respond(places))[0]] if _is_shared(places) else places


async def delete_everywhere(places: list[ImageEndpoint], name: str) -> None:
    """Delete an image from all servers that have it. Raises `ImageRefused` if none does."""
    places = await recipients(places)
    there = await list_everywhere(places)
    having = [place for place in places if name in {image.name for image in there[place.address]}]
    answers = await asyncio.gather(
        *(ask(place, DeleteImage(name=name)) for place in having or places), return_exceptions=True
    )
    # A server that follows the catalog may have been quicker than the request.
    if not any(isinstance(answer, Answer) for answer in answers):
        raise failure_of_change(answers)


async def import_everywhere(
    places: list[ImageEndpoint], request: ImportImage, data: AsyncIterator[bytes], progress: Callable[[int], None]
) -> ImageInfo:
    """Upload an image to all servers, calling ``progress`` with the bytes sent so far. Raises `ImageRefused`."""
    async with contextlib.AsyncExitStack() as stack:
        servers = [await stack.enter_async_context(Connection(place)) for place in await recipients(places)]
        arrived = 0

        async def send(part: bytes) -> None:
            nonlocal arrived
            length, data = (HOLE + len(part), b"") if is_zero(part) else (len(part), part)
            await asyncio.gather(*(server.send(length.to_bytes(4), data) for server in servers))
            progress(arrived := arrived + len(part))

        async def finish(server: Connection) -> Answer:
            return await server.follow(await server.send((0).to_bytes(4)), lambda _: None)

        await asyncio.gather(*(server.ask(request) for server in servers))
        await transfer(ByteStream(data).parts(), send)
        (image,) = (await commit(*map(finish, servers))).images
        return image


class Imported(NamedTuple):
    """The images that one file has become. ``appliance`` is set for an OVA."""

    images: tuple[ImageInfo, ...]
    appliance: Appliance | None = None


async def import_file(
    places: list[ImageEndpoint], request: ImportImage, data: AsyncIterator[bytes], max_bytes: int
) -> Imported:
    """Import an image that may be compressed, or the disks of an OVA. Raises `ImageRefused`.

    The size and the checksum in ``request`` are those of the file as it is. ``max_bytes`` limits each unpacked image.
    """
    stream, compression = await decompressed(ByteStream(verified(data, request.sha256)))
    unpacked = msgspec.structs.replace(request, size_bytes=0, sha256="")
    if await is_archive(stream):
        as_exported = msgspec.structs.replace(unpacked, cloud_init=False)  # Its guest is already set up.
        return await _import_ova(places, as_exported, OvaReader(stream), max_bytes)
    if non_disk := identify_non_disk(await stream.peek(_HEAD_BYTES)):
        raise ImageRefused(f"this image is {non_disk.name}", hint=non_disk.hint)
    request = unpacked if compression else request
    _check_size(request.size_bytes, max_bytes)
    return Imported((await import_everywhere(places, request, _limited(stream.parts(), max_bytes), lambda _: None),))


async def _import_ova(places: list[ImageEndpoint], request: ImportImage, ova: OvaReader, max_bytes: int) -> Imported:
    """Import the root disk under the requested name, and the others as ``NAME-disk2`` and so on, or none of them."""
    files = await ova.open()
    appliance, vm = describe_appliance(ova.descriptor, files)
    if request.replace and len(appliance.disks) > 1:
        raise ImageRefused("an OVA with several disks cannot replace images", hint="delete the old images first")
    images: dict[int, ImageInfo] = {}
    try:
        async for file, data in ova.disks():
            number = appliance.disks.index(file) + 1
            name = qualify(f"{short_name(request.name)}-disk{number}", project_of(request.name))
            disk = request if number == 1 else ImportImage(name=name, must_boot=False)
            images[number] = await import_everywhere(places, disk, _limited(data, max_bytes), lambda _: None)
    except BaseException:
        for image in images.values():
            with contextlib.suppress(ImageRefused):
                await delete_everywhere(places, image.name)
        raise
    ordered = tuple(images[number] for number in sorted(images))
    options = () if vm is None else _launch_options(vm, dict(zip(appliance.disks, ordered, strict=True)))
    return Imported(ordered, msgspec.structs.replace(appliance, launch_options=options))


def _launch_options(vm: SourceVm, images: Mapping[str, ImageInfo]) -> tuple[str, ...]:
    """Return the options for the devices of an OVA, or none if a launch from its first image cannot have them."""
    from plasmacloud.vmc.service.importing.plan import launch_options

    first_file, first_image = next(iter(images.items()))
    with contextlib.suppress(PlasmaError):  # The images are usable even if the rest of the descriptor is invalid.
        if first_image.needs_uefi and vm.firmware == "bios":
            vm.firmware = "uefi"
        if vm.disks and vm.disks[0].reference == first_file:
            return launch_options(vm, {file: image.name for file, image in images.items()})
    return ()


async def verified(data: AsyncIterator[bytes], checksum: str) -> AsyncIterator[bytes]:
    """Yield the data, and then raise `ImageRefused` unless it has this SHA-256 or SHA-512, if one is given."""
    bits = 512 if len(checksum) == 128 else 256
    digest = hashlib.new(f"sha{bits}")
    async for each in data:
        digest.update(each if checksum else b"")
        yield each
    if checksum and digest.hexdigest() != checksum.lower():
        raise ImageRefused(f"the image's SHA-{bits} is {digest.hexdigest()}, not {checksum.lower()}")


async def _limited(data: AsyncIterator[bytes], max_bytes: int) -> AsyncIterator[bytes]:
    size_bytes = 0
    async for each in data:
        _check_size(size_bytes := size_bytes + len(each), max_bytes)
        yield each


def _check_size(size_bytes: int, max_bytes: int) -> None:
    if size_bytes > max_bytes:
        said = f"the image is at least {format_size(size_bytes)}; the limit is {format_size(max_bytes)}"
        raise ImageRefused(said, hint="raise the limit with --max-size")


async def download_image(places: list[ImageEndpoint], name: str, version: str = "") -> AsyncIterator[bytes]:
    """Yield an image's file from the first server that has it, in any given ``version``. Raises `ImageRefused`."""
    async with contextlib.AsyncExitStack() as stack:
        for place in places:
            try:
                source = await stack.enter_async_context(open_volumes(place, ReadImage(name=name, version=version)))
                break
            except ImageRefused:
                if place is places[-1]:
                    raise
        async for piece in read_pieces(source, "", [(0, source.sizes[""])]):
            yield piece.data


async def until_known(client: "Client", pool: str, name: str, image: ImageInfo | None = None) -> None:
    """Wait until the pool's record lists a newly imported image, as ``image`` describes it if that is given."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_KNOWN_S), client.mirror([POOLS + pool]) as mirror:
            while True:
                record = mirror.view.get(POOLS + pool)
                known = None if record is None else decode_record(record.value, PoolRecord)
                if known is None or (name in known.images and (image is None or _describes(known, image))):
                    return
                await mirror.changed(mirror.revision)


def _describes(pool: PoolRecord, image: ImageInfo) -> bool:
    is_iso = image.format == "iso"
    same_kind = (image.name in pool.isos, image.name in pool.uefi_only) == (is_iso, image.needs_uefi)
    has_size = image.name in pool.image_bytes or not pool.image_bytes or bool(image.problem)
    return same_kind and has_size and (is_iso or (image.name in pool.unbootable) == bool(image.problem))


async def default_cloud_init(client: "Client", pool: str, name: str) -> bool | None:
    """Return whether a new image's VMs get a cloud-init disk, or None if the image exists and keeps its setting."""
    entry = decode_entry((await client.get(f"{IMAGES}{pool}/{name}")).first)
    return None if entry is not None and entry.version else True

"""The process of `plasma pool serve`: validates its flags and runs the storage server."""

import asyncio
import contextlib
import os
import re
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import msgspec

from plasmacloud.base.address import Address, parse_address
from plasmacloud.base.descriptors import raise_descriptor_limit
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.memory.allocator import keep_large_buffers
from plasmacloud.base.signals import stop_on_signals
from plasmacloud.base.supervised import supervised
from plasmacloud.base.tasks import cancel_all, run_until_first_ends
from plasmacloud.base.tls import ServerTls, TlsFiles
from plasmacloud.client import Client
from plasmacloud.control.cluster_level import check_release_if_reachable, keep_level
from plasmacloud.control.directory_identity import claim_in_store
from plasmacloud.vmc.model.pool_settings import MAX_OVERCOMMIT
from plasmacloud.vmc.model.records import ImageServer
from plasmacloud.vmc.model.storage_records import DIRECTORIES, DiskServer
from plasmacloud.vmc.qemu_programs import Qemu, find_qemu
from plasmacloud.vmc.storage.builtin.engine.listener import NbdListener
from plasmacloud.vmc.storage.builtin.engine.server_tls import DiskTls
from plasmacloud.vmc.storage.builtin.files.directory import PoolDirectory
from plasmacloud.vmc.storage.builtin.files.shared_directory import take_directory
from plasmacloud.vmc.storage.builtin.images.catalog import ImageCatalog
from plasmacloud.vmc.storage.builtin.images.peers import Peers
from plasmacloud.vmc.storage.builtin.images.server import ImageRequestHandler
from plasmacloud.vmc.storage.builtin.processes.spawner import Spawner
from plasmacloud.vmc.storage.builtin.server.server import PoolServer, log
from plasmacloud.vmc.storage.builtin.server.site_sessions import SiteSessions
from plasmacloud.vmc.storage.builtin.settings import PoolSettings
from plasmacloud.vmc.storage.shared.images.listener import serving_requests
from plasmacloud.vmc.storage.shared.tls import PoolTls
from plasmacloud.vmc.tls_credentials import TlsCredentials, is_complete, speaks_tls

_NAME = re.compile(r"[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?")
_CLAIM_S = 1.0
_SPARE_BYTES = 32 << 20
"""The buffers of the batches that one copy of a disk has in flight."""
_SWITCH_S = 0.0005
"""The longest that a guest's request waits for the interpreter while the event loop computes."""
_EVERYWHERE = ("0.0.0.0", "::")


class PoolConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The validated flags of `plasma pool serve`."""

    name: str
    data_dir: Path
    listen: Address
    advertise: Address
    images: Address
    """The listen address for image imports. Port 0 means any free port."""
    advertise_images: Address
    files: TlsFiles | None = None
    """This server's certificate."""
    tls: bool = False
    """Whether the server accepts only TLS connections."""
    host: str = ""
    shared: bool = False
    settings: PoolSettings = PoolSettings()


def make_config(
    *,
    name: str,
    data_dir: Path,
    listen: str,
    advertise: str | None,
    insecure: bool,
    image_port: int = 0,
    advertise_images: str | None = None,
    files: TlsFiles | None = None,
    host: str = "",
    shared: bool = False,
    settings: PoolSettings | None = None,
) -> PoolConfig:
    """Validate the flags of the same names. Raises `ConfigError`."""
    if not _NAME.fullmatch(name):
        raise ConfigError(f"--name {name!r} is not a valid pool name", hint="use lower-case letters, digits, . and -")
    settings = settings or PoolSettings()
    if settings.overcommit is not None and not 0 < settings.overcommit <= MAX_OVERCOMMIT:
        raise ConfigError(f"--overcommit {settings.overcommit:g} is not a positive number", hint="1 forbids overcommit")
    if shared and settings.drives:
        raise ConfigError("--drive cannot be combined with --shared", hint="a standby server could not use the drives")
    if len({os.path.realpath(drive.path) for drive in settings.drives}) < len(settings.drives):
        raise ConfigError("--drive names the same directory twice")
    address = parse_address(listen, what="--listen")
    reached = parse_address(advertise, what="--advertise") if advertise else address
    tls = speaks_tls(files, address, reached, insecure=insecure, what="disks")
    if reached.host in _EVERYWHERE:
        raise ConfigError(f"hosts cannot reach {reached}", hint="pass a reachable address with --advertise HOST:PORT")
    if advertise_images and not image_port:
        raise ConfigError("--advertise-images needs --image-port, so that the port to forward to is known")
    images_at = parse_address(advertise_images, what="--advertise-images") if advertise_images else None
    return PoolConfig(
        name=name,
        data_dir=data_dir,
        listen=address,
        advertise=reached,
        images=Address(address.host, image_port),
        advertise_images=images_at or Address(reached.host, image_port),
        files=files if is_complete(files) else None,
        tls=tls,
        host=host,
        shared=shared,
        settings=settings,
    )


@contextlib.contextmanager
def worker_spawner(count: int) -> Iterator[Spawner | None]:
    """Configure the process, and yield the spawner of its workers, if any. Enter this before any thread or loop."""
    os.umask(0o077)  # Guests' disks are private.
    sys.setswitchinterval(_SWITCH_S)
    raise_descriptor_limit()
    keep_large_buffers(_SPARE_BYTES, arenas=1)
    with contextlib.closing(Spawner(count)) if count else contextlib.nullcontext() as spawner:
        yield spawner


async def run(config: PoolConfig, client: Client, spawner: Spawner | None = None) -> None:
    """Serve until a stop signal arrives. Raises `PlasmaError` if the server cannot start."""
    serving = asyncio.ensure_future(_verify_and_serve(config, client, spawner))
    stop_on_signals(serving.cancel, log=log)
    try:
        await serving
    except asyncio.CancelledError:
        log.info("stopped")
    except BaseExceptionGroup as group:
        first: BaseException = group
        while isinstance(first, BaseExceptionGroup):
            first = first.exceptions[0]
        raise first from group


async def _verify_and_serve(config: PoolConfig, client: Client, spawner: Spawner | None) -> None:
    """Serve once the store has confirmed the directory. A directory that was used before waits only briefly."""
    qemu = find_qemu()
    machine = config.host or config.advertise.host
    is_in_use = await asyncio.to_thread((config.data_dir / "server").exists)
    await check_release_if_reachable(client)
    async with asyncio.TaskGroup() as tasks:
        claim = tasks.create_task(claim_in_store(client, DIRECTORIES, machine, config.data_dir, what="pool directory"))
        await asyncio.wait({claim}, timeout=_CLAIM_S if is_in_use else None)
        if claim.done():
            claim.result()
        await _serve(config, client, qemu, spawner)


async def _serve(config: PoolConfig, client: Client, qemu: Qemu, spawner: Spawner | None) -> None:
    own = DiskServer(name="", pool=config.name, address=str(config.advertise), host=config.host)
    files = await take_directory(client, config.data_dir, own) if config.shared else PoolDirectory(config.data_dir)
    # Only the exit of the process unlocks the directory. The threads of cancelled tasks may write until then, and
    # could, for example, record the progress of a copy that the next server has already rewound.
    with contextlib.ExitStack() as stack:
        private = Path(stack.enter_context(tempfile.TemporaryDirectory())) if config.shared else files.directory
        credentials = None if config.files is None else TlsCredentials(config.files, private / "tls")
        tls = PoolTls(credentials, required=config.tls)
        server_tls = ServerTls(config.files, require_client=True, protocols=()) if config.tls and config.files else None
        disk_tls = DiskTls(config.files) if config.tls and config.files else None
        listener = stack.enter_context(contextlib.closing(NbdListener(config.listen, disk_tls)))
        if config.settings.host_data_dir is not None:
            listener.serve_local_guests(config.settings.host_data_dir, str(config.advertise))
        own = msgspec.structs.replace(own, name=files.server_name(), tls=tls.required)
        server = PoolServer(client, own, files, qemu, listener, tls, config.settings, spawner)
        peers = Peers(client, own.pool, own.name, tls)
        catalog = ImageCatalog(client, own.pool, files.images, peers, server.stored, server.snapshots.follower.limit)
        handler = ImageRequestHandler(
            catalog,
            qemu,
            server.snapshots.handle,
            SiteSessions(client, server.disks).serve,
            server.scrubber.answer,
            server.feeders.serve,
        )
        record = ImageServer(pool=own.pool, address="", server=own.name)
        async with serving_requests(
            client, record, handler.answer, listen=config.images, advertise=config.advertise_images, tls=server_tls
        ):
            following = asyncio.create_task(supervised("replicating images", catalog.follow))
            try:
                await run_until_first_ends(server.run(), keep_level(client))
            finally:
                await cancel_all(following)

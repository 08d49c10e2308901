"""Decides which images a project may use: its own, the built-in ones, and those that ``default`` has shared.

Sharing is a setting in the image's catalog entry, and ends when the image is deleted. A file without an entry, as in
the inbox, is private.
"""

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from plasmacloud.control.cluster_level import require
from plasmacloud.control.record_migration import migrate_records
from plasmacloud.control.record_rewrite import swap_record
from plasmacloud.identity.projects import project_of
from plasmacloud.identity.records import DEFAULT_PROJECT
from plasmacloud.vmc.model.image_catalog import IMAGES, CatalogEntry, decode_entry
from plasmacloud.vmc.model.inventory import Inventory, View
from plasmacloud.vmc.model.storage_records import PoolRecord
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused
from plasmacloud.vmc.storage.shared.images.provisioning import BUILT_IN_NAMES

if TYPE_CHECKING:
    from plasmacloud.client import Client

_ATTEMPTS: Final = 20


def is_shared(catalog: View, pool: str, name: str) -> bool:
    """Return whether all projects may use an image. ``catalog`` is a view that includes the prefix `IMAGES`."""
    if project_of(name) != DEFAULT_PROJECT:
        return False
    entry = decode_entry(catalog.get(f"{IMAGES}{pool}/{name}"))
    if entry is None or not entry.version:
        return name in BUILT_IN_NAMES
    return entry.shared is not False  # During an upgrade, the images of the previous release keep their access.


def is_usable(catalog: View, pool: str, name: str, project: str) -> bool:
    """Return whether a project's VMs may be created from an image."""
    return project_of(name) == project or is_shared(catalog, pool, name)


def with_usable_images(inventory: Inventory, catalog: View, project: str) -> Inventory:
    """Return the inventory without the images that a project may not use, which then seem not to exist."""

    def reduced(pool: PoolRecord) -> PoolRecord:
        images = tuple(name for name in pool.images if is_usable(catalog, pool.name, name, project))
        return replace(pool, images=images, isos=tuple(name for name in pool.isos if name in images))

    return replace(inventory, pools={name: reduced(pool) for name, pool in inventory.pools.items()})


async def read_catalog(client: "Client") -> View:
    """Read the catalogs of all pools. Raises `ClientError`."""
    return {kv.key.decode(errors="surrogateescape"): kv for kv in await client.get(IMAGES, prefix=True)}


async def set_shared(client: "Client", pool: str, name: str, *, shared: bool) -> None:
    """Share an image with all projects, or end that. Existing disks are unaffected. Raises `PlasmaError`."""
    if shared and project_of(name) != DEFAULT_PROJECT:
        hint = "import it into that project, or create it there with `plasma image create`"
        raise ImageRefused(f"only the images of the project {DEFAULT_PROJECT} can be shared", hint=hint)
    if not shared:
        await require(client, "private-images")
    key = f"{IMAGES}{pool}/{name}"
    for _ in range(_ATTEMPTS):
        stored = (await client.get(key)).first
        if (entry := decode_entry(stored)) is None or not entry.version:
            if name in BUILT_IN_NAMES:
                raise ImageRefused(f"the image {name} is built in, and always shared")
            raise ImageRefused(f"the pool {pool!r} has no image {name!r}", hint="see `plasma image list`")
        if entry.shared is shared or await swap_record(client, key, stored, replace(entry, shared=shared)):
            return
    raise ImageRefused(f"the image {name!r} is being changed by another request", hint="try again")


async def state_earlier_sharing(client: "Client") -> None:
    """Migrate the entries of releases that shared all images of ``default``, by making that an explicit setting."""

    def stated(key: str, entry: CatalogEntry) -> CatalogEntry | None:
        was_shared = bool(entry.version) and project_of(key.rpartition("/")[2]) == DEFAULT_PROJECT
        return replace(entry, shared=was_shared) if entry.shared is None else None

    await migrate_records(client, IMAGES, CatalogEntry, stated)

"""Finds the backup of a related VM from which a VM borrows the data that both have."""

import contextlib
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final, NamedTuple, Protocol, runtime_checkable

from plasmacloud.backup.chunks import loans
from plasmacloud.backup.chunks.manifest import PAGED_LAYOUTS
from plasmacloud.backup.chunks.names import BESIDE, as_borrowed, by_lender, folder_of, lender_of
from plasmacloud.backup.chunks.reader import ChunkReader
from plasmacloud.backup.chunks.template import Template
from plasmacloud.backup.destinations import BackupDestination
from plasmacloud.backup.reading import open_chunks
from plasmacloud.backup.records import Backup
from plasmacloud.base import store_keys
from plasmacloud.base.errors import ConfigError, StorageError
from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client, ClientError, LockHeld
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.snapshots import is_snapshot_of, parse_snapshot_image

_FIRSTS: Final = store_keys.BACKUP + "first-of-family/"
_FIRST_TTL_S: Final = 10
_FIRST_WAIT_S: Final = 300.0
_CANDIDATES: Final = 16
_MOST_LENDERS: Final = 16
"""Each lender costs every later backup a few requests. Only a long line of clones of clones has more than two."""

log = get_logger("backup")


class Relative(NamedTuple):
    """A VM whose backups with this ``identity`` are most alike at about the time ``alike_ns``."""

    name: str
    identity: str
    alike_ns: int = 0


class Family(NamedTuple):
    """The other VMs of a project that descend from one image or VM, in the order of preference.

    The ``name`` is empty while chunks cannot be shared. Unless the family ``is_ranked`` by similarity, any relative has
    the image's data, and one that stores it itself is preferred. So all borrow from one VM, and form no chain.
    """

    name: str
    relatives: Sequence[Relative]
    is_ranked: bool = False


@runtime_checkable
class RelatedSource(Protocol):
    """A source that may borrow chunks."""

    async def family(self, client: Client) -> Family:
        """Return the VMs from which it may borrow. Raises `PlasmaError`."""


def family_of(spec: VmSpec, specs: Sequence[VmSpec]) -> Family:
    """Return a VM's relatives in its project: by age, or for a clone its original and then the closest in age."""
    project = [each for each in specs if each.project == spec.project]
    clones = [each for each in project if parse_snapshot_image(each.image)]
    originals = {it.name: each for it in clones for each in project if is_snapshot_of(it.image, each.uuid)}

    def ancestor(vm: VmSpec) -> str:
        for _ in originals:  # A restore can make a VM the clone of its own clone.
            if vm.name not in originals:
                break
            vm = originals[vm.name]
        return vm.declared_image or vm.uuid

    name, original = ancestor(spec), originals.get(spec.name)
    others = [each for each in project if each.name != spec.name and ancestor(each) == name]
    is_clone = parse_snapshot_image(spec.image) is not None
    others.sort(key=lambda each: (each is not original, abs(each.created_ns - is_clone * spec.created_ns)))
    relatives = [Relative(each.name, each.uuid, spec.created_ns if each is original else 0) for each in others]
    return Family(f"{spec.project}/{name}", relatives, is_ranked=is_clone)


async def find_templates(
    client: Client,
    place: BackupDestination,
    family: Family,
    key: bytes | None,
    backup: contextlib.AsyncExitStack,
    *,
    has_base: bool,
) -> Mapping[str, Template]:
    """Borrow the volumes of a relative's backup, and return them by name. Raises `PlasmaError`.

    If no relative has a backup, only one of them goes ahead, and the others wait a while for its ``backup`` to end.
    A VM that ``has_base`` gives up chunks of its own, so it borrows only from a verified backup that will keep its own.
    """

    def is_usable(each: Backup) -> bool:
        return (each.proven and each.sought_relatives) if has_base else not each.failed

    if not family.relatives:
        return {}
    if templates := await _search(place, family, key, is_usable):
        return templates
    name = f"{str(place).rpartition('/')[0]}/{family.name}".replace("/", "|")
    async with contextlib.AsyncExitStack() as turn:
        with contextlib.suppress(LockHeld, ClientError):  # The lock only saves space.
            await turn.enter_async_context(client.lock(_FIRSTS + name, ttl_s=_FIRST_TTL_S, timeout=_FIRST_WAIT_S))
        if not (templates := await _search(place, family, key, is_usable)):
            backup.push_async_exit(turn.pop_all())
    return templates


async def _search(
    place: BackupDestination, family: Family, key: bytes | None, is_usable: Callable[[Backup], bool]
) -> Mapping[str, Template]:
    async with place.blobs() as blobs:
        stored = set(await blobs.names(BESIDE, folders=True))
        candidates = [each for each in family.relatives if each.name in stored][:_CANDIDATES]
        if not family.is_ranked:
            debts = {it: len(await blobs.names(folder_of(it.name) + loans.BORROWED)) for it in candidates}
            candidates.sort(key=lambda each: debts[each])
    for relative in candidates:
        try:
            if templates := await _borrow(place, relative, key, is_usable):
                return templates
        except (StorageError, ConfigError) as error:  # For example, it has another key.
            log.info("cannot share the chunks of a related VM", vm=relative.name, reason=str(error))
    return {}


async def _borrow(
    place: BackupDestination, relative: Relative, key: bytes | None, is_usable: Callable[[Backup], bool]
) -> Mapping[str, Template]:
    lender = place.beside(relative.name)
    usable = [
        each
        for each in await lender.backups()
        if each.layout in PAGED_LAYOUTS and is_usable(each)
        if (each.identity, each.sealed) == (relative.identity, key is not None)
    ]
    if not usable:
        return {}
    chosen = min(usable, key=lambda each: abs(each.taken_ns - relative.alike_ns))
    async with open_chunks(lender, chosen, key, f"vms/{relative.name}") as reader:
        manifest, lenders = reader.manifest, {relative.name, *await _main_lenders(reader)}
    used = as_borrowed(manifest.used, relative.name)
    async with place.blobs() as blobs:
        lent = used.stored_by({each for each in used.backups if lender_of(each) in lenders - {blobs.name}})
        await loans.borrow(blobs, lent)
        if f"{chosen.name}.json" not in await blobs.names(folder_of(relative.name)):  # `loans` explains this check.
            return {}
    return {name: Template(relative.name, file.paging, lent) for name, file in manifest.files.items() if file.paging}


async def _main_lenders(reader: ChunkReader) -> Collection[str]:
    """Return the lenders of a backup. If they are too many, leave out those from which it has the fewest bytes."""
    if len(lenders := by_lender(reader.manifest.used)) < _MOST_LENDERS:
        return lenders
    shares = Counter[str]()
    for volume in reader.manifest.files:
        async for page in reader.pages(volume, lost=lambda _: None):
            for index, extents in page.by_chunk().items():
                shares[lender_of(page.chunks[index].name)] += sum(length for _, length, _, _ in extents)
    return sorted(lenders, key=lambda each: -shares[each])[: _MOST_LENDERS - 1]

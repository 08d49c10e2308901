"""What a VM's role between two sites means for its disk. These are pure functions."""

from msgspec.structs import replace

from plasmacloud.vmc.model.records import Owner, VmSpec, Volume
from plasmacloud.vmc.model.site_roles import JOURNAL, JOURNAL_BYTES, SOURCES, Role
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.storage.builtin.decisions.state import ReplicaState


def with_journal(spec: VmSpec | None, copies: Copies, replica: ReplicaState, store_id: int) -> VmSpec | None:
    """Return the spec with the hidden volume that a standby needs, or with its deletion after a promotion."""
    if spec is None or copies.recovered:
        return spec
    link = spec.site
    is_needed = link is not None and link.role in (Role.STANDBY, Role.PROMOTING)
    is_obsolete = link is None or (link.role in SOURCES and link.is_confirmed_in(store_id))
    if not is_needed and not (is_obsolete and JOURNAL in replica.sizes):
        return spec
    return replace(spec, volumes=(*spec.volumes, Volume(name=JOURNAL, size_bytes=JOURNAL_BYTES, deleted=is_obsolete)))


def may_start(spec: VmSpec | None, owner: Owner, store_id: int) -> bool:
    """Return whether the VM's site role lets a guest start. The target of a live migration always may."""
    if spec is None or spec.site is None or owner.generation == owner.next_generation:
        return True
    return spec.site.is_writable and spec.site.is_confirmed_in(store_id)

"""What a change of its `SiteLink` means for a VM's spec. These are pure functions."""

from msgspec.structs import replace

from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.site_roles import Role, SiteLink, after_restore


def with_link(spec: VmSpec, link: SiteLink) -> VmSpec:
    """Return the spec with another link. This also stops a VM that loses its role, and starts one that gains it."""
    was_writable, is_writable = (each is None or each.is_writable for each in (spec.site, link))
    spec = spec.with_site_link(link)
    if was_writable and is_writable:
        return spec
    if is_writable:
        return replace(spec, running=link.resume, force=False, paused=False, starts=spec.starts + 1)
    spec = replace(spec, power_off_late=False) if spec.running else spec
    link = replace(link, resume=spec.running or link.resume) if was_writable else link
    rollback = "" if link.role is Role.STANDBY else spec.rollback
    return replace(spec, site=link, running=False, force=link.role is not Role.DRAINING, rollback=rollback)


def with_forgotten_link(spec: VmSpec, saved: SiteLink | None, store_id: int) -> VmSpec:
    """Return the spec with the link that its replica has ``saved``, if the store is from before its replication.

    The VM then waits for the other site, like any replicated VM after a restore of the store.
    """
    if saved is None or spec.site_link is not None or saved.is_confirmed_in(store_id):
        return spec
    return with_link(spec, after_restore(saved))

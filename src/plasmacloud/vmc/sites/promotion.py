"""Finishes promotions: replays and seals each journal, and then starts the VMs in their order. Nothing is copied."""

import asyncio
from collections.abc import Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.waiting import wait_until
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.site_roles import Role
from plasmacloud.vmc.sites import standbys
from plasmacloud.vmc.sites.follower import Site
from plasmacloud.vmc.sites.local_disk import open_disk_channel
from plasmacloud.vmc.sites.records import SiteError, StandbyProgress
from plasmacloud.vmc.sites.transfer import call
from plasmacloud.vmc.storage.shared.images import rounds

_DEPENDENCY_S: Final = 10.0
"""How long a VM waits for the promotion of those that start before it. Ordering is no reason to stay down."""
_RETRY_S: Final = 2.0

log = get_logger("site")


async def finish_promotion(site: Site, uuid: str, progress: StandbyProgress) -> None:
    """Make a VM whose role is `Role.PROMOTING` the primary. Every step may be repeated."""
    spec, progress.problem = site.specs[uuid], ""
    while spec.site is not None and spec.site.role is Role.PROMOTING:
        try:
            await standbys.prepare_volumes(site.client, spec, {})
            async with open_disk_channel(site.client, site.tls, spec, spec.site) as standby:
                contents = await call(standby, rounds.Seal(), rounds.Contents)
            if not contents.sizes:
                raise SiteError("its first copy is incomplete")
            await standbys.apply_definition(site.client, spec, contents, site.settings, site.fence)
            await wait_until(lambda: _has_no_pending_dependency(site, uuid), _DEPENDENCY_S, 0.1)
            await standbys.update(site.client, spec, _as_primary)
            log.warning("this site has become the primary of a VM", vm=spec.name)
            return
        except PlasmaError as error:
            progress.problem = "" if isinstance(error, standbys.RoleChanged) else f"the promotion fails: {error}"
            await asyncio.sleep(_RETRY_S)
            spec = site.specs[uuid]


async def _has_no_pending_dependency(site: Site, uuid: str) -> bool:
    earlier = (spec.site for spec in site.specs.values() if spec.name in site.specs[uuid].after)
    return not any(link is not None and link.role is Role.PROMOTING for link in earlier)


def _as_primary(spec: VmSpec) -> VmSpec:
    """The guest gets a new VM generation ID, because it may have gone back in time."""
    assert spec.site is not None
    link = replace(spec.site, role=Role.PRIMARY, has_run=True, comparison="")
    return replace(standbys.with_link(spec, link), last_rollback=f"0:{link.promotions[-1]}")


def in_start_order(specs: Sequence[VmSpec]) -> list[VmSpec]:
    """Return the VMs by priority, each after its dependencies."""
    left = {spec.name: spec for spec in sorted(specs, key=lambda spec: -spec.priority)}

    def visit(name: str) -> Iterator[VmSpec]:
        if (spec := left.pop(name, None)) is not None:
            for first in spec.after:
                yield from visit(first)
            yield spec

    return [spec for name in list(left) for spec in visit(name)]

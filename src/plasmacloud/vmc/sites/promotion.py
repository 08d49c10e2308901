"""Finishes promotions: replays and seals each journal, and then starts the VMs in their order. Nothing is copied."""

import asyncio
import time
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.waiting import wait_until
from plasmacloud.vmc.model.records import DEFAULT_STOP_TIMEOUT_S, VmSpec
from plasmacloud.vmc.model.site_roles import Event, Role, after
from plasmacloud.vmc.model.site_specs import with_link
from plasmacloud.vmc.model.start_order import in_start_order
from plasmacloud.vmc.sites import standbys
from plasmacloud.vmc.sites.follower import Site
from plasmacloud.vmc.sites.local_disk import open_disk_channel
from plasmacloud.vmc.sites.pairing import change_settings
from plasmacloud.vmc.sites.records import SiteError, StandbyProgress
from plasmacloud.vmc.sites.transfer import call
from plasmacloud.vmc.storage.shared.images import rounds

_DEPENDENCY_S: Final = 10.0
"""How long a VM waits for the promotion of those that start before it. Ordering is no reason to stay down."""
_HANDOVER_S: Final = 120.0
"""How long it waits, beyond their shutdown timeout, for the other site to hand them over."""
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
            spec = await standbys.apply_definition(site.client, spec, contents, site.settings, site.fence)
            await _adopt_rules(site, spec)
            await _wait_for_turn(site, spec)
            await standbys.update(site.client, spec, _as_primary)
            log.warning("this site has become the primary of a VM", vm=spec.name)
            return
        except PlasmaError as error:
            progress.problem = "" if isinstance(error, standbys.RoleChanged) else f"the promotion fails: {error}"
            await asyncio.sleep(_RETRY_S)
            spec = site.specs[uuid]


async def _adopt_rules(site: Site, spec: VmSpec) -> None:
    """Replicate the later VMs with this one's tag or project, as the other site would have."""
    rules, now_ns = site.report.rules, time.time_ns()
    if site.settings.shares_settings and site.settings.adopting(rules, spec, now_ns) != site.settings:
        await change_settings(site.client, lambda old: old.adopting(rules, spec, now_ns))


async def _wait_for_turn(site: Site, spec: VmSpec) -> None:
    """Wait for the dependencies and the VMs of a higher priority that are also on their way to this site."""

    def is_arriving(uuid: str) -> bool:
        own, other = site.specs[uuid].site, site.report.link(uuid)
        if own is None or other is None or own.role is not Role.STANDBY:
            return False
        return other.role is Role.DRAINING or other.successor == own.term

    async def have_arrived() -> bool:
        return not any(map(is_arriving, earlier.keys() & site.specs.keys()))

    async def are_promoted() -> bool:
        links = (site.specs[uuid].site for uuid in earlier.keys() & site.specs.keys())
        return not any(link is not None and link.role is Role.PROMOTING for link in links)

    order = in_start_order((site.specs | {spec.uuid: spec}).values())
    earlier, names, priority = dict[str, VmSpec](), set(spec.after), spec.priority
    for each in reversed(order[: order.index(spec)]):
        if each.name in names or each.priority > priority:  # What it waits for delays this VM too.
            earlier[each.uuid], priority = each, min(priority, each.priority)
            names.update(each.after)
    if spec.site is None or not spec.site.resume or not earlier:
        return
    if not spec.site.withdraws_to:  # An operator's promotion does not wait for the other site.
        shutdown_s = max(it.guest_timeout_s(DEFAULT_STOP_TIMEOUT_S) for it in earlier.values())
        await wait_until(have_arrived, _HANDOVER_S + shutdown_s, 0.2)
    await wait_until(are_promoted, _DEPENDENCY_S, 0.1)


def _as_primary(spec: VmSpec) -> VmSpec:
    """The guest gets a new VM generation ID, because it may have gone back in time."""
    assert spec.site is not None
    link = after(spec.site, Event.SEALED, has_run=True, saves_unsent=False, comparison="")
    return replace(with_link(spec, link), last_rollback=f"0:{link.promotions[-1]}")

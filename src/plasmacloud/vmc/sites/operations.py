"""An operator's requests. Each checks all selected VMs, and then records a wish that the coordinator carries out."""

import contextlib
import secrets
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.waiting import Polling
from plasmacloud.client import Client, OutcomeUnknown
from plasmacloud.common.http_api.discovery import read_servers
from plasmacloud.vmc.model import site_roles
from plasmacloud.vmc.model.inventory import Inventory, InventoryReader
from plasmacloud.vmc.model.records import OWNERS, REPORTS, VMS, VmSpec
from plasmacloud.vmc.model.site_roles import SOURCES, Role, SiteLink
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.vms.errors import no_such_vm, refuse_if_protected
from plasmacloud.vmc.service.vms.reads import read_keys
from plasmacloud.vmc.sites import records, standbys
from plasmacloud.vmc.sites.pairing import change_settings
from plasmacloud.vmc.sites.promotion import in_start_order
from plasmacloud.vmc.sites.records import (
    Replicated,
    ReportedVm,
    SiteError,
    SiteReport,
    SiteSelection,
    SiteSettings,
    SiteState,
    linked_vms,
    live_hosts,
)
from plasmacloud.vmc.sites.status import vm_status

_REPORT_S: Final = 10.0
"""A change at the other site reaches this site's records within this time."""
_POLL_S: Final = 0.5


class _NotReady(SiteError):
    """A request was refused because of the other site's last report, which may be outdated. Nothing was changed."""


class SiteView(NamedTuple):
    inventory: Inventory
    state: SiteState
    store_id: int

    def status(self, spec: VmSpec, link: SiteLink) -> Replicated:
        return vm_status(self.inventory, self.state, spec, link, time.time_ns())

    def other_link(self, spec: VmSpec) -> SiteLink | None:
        theirs = self.state.observed.peer.vms.get(spec.uuid)
        return None if theirs is None else theirs.link

    def select(self, selection: SiteSelection, *roles: Role) -> list[tuple[VmSpec, SiteLink]]:
        """Return the selected VMs that have these roles, in their start order. A named VM must have one."""
        specs = [spec for spec, link in linked_vms(self.inventory) if link.role in roles and selection.selects(spec)]
        for name in sorted(set(selection.vms) - {spec.name for spec in specs}):
            spec = self.named(name)
            state = f"has the role {spec.site.role} at this site" if spec.site else "is not replicated"
            raise SiteError(f"{name} {state}", hint=f"this command needs the role {' or '.join(roles)}")
        if not specs:
            raise SiteError(f"no selected VM has the role {' or '.join(roles)} here", hint="see `plasma site status`")
        return [(spec, spec.site) for spec in in_start_order(specs) if spec.site is not None]

    def named(self, name: str) -> VmSpec:
        vm = self.inventory.vms.get(name)
        if vm is None or vm.spec is None or vm.spec.deleted or vm.spec.staging:
            raise no_such_vm(name, self.inventory.vms)
        return vm.spec


async def read_view(client: Client) -> SiteView:
    stored = await client.get(records.PREFIX, prefix=True)
    state = SiteState.of({kv.key.decode(): kv for kv in stored})
    return SiteView(await vms.read_inventory(client), state, stored.header.cluster_id)


async def read_report(client: Client, reader: InventoryReader) -> SiteReport:
    """Return what the other site may know. The links are read now, because an outdated one could let a VM start."""
    store_id = (await client.get(records.SETTINGS)).header.cluster_id
    view = await read_keys(client, VMS, OWNERS, REPORTS, records.PREFIX)
    inventory, state = reader.read(view), SiteState.of(view)
    reported = {
        spec.uuid: ReportedVm(spec.name, site_roles.reported(link, store_id), records.is_up(inventory.vms[spec.name]))
        for spec, link in linked_vms(inventory)
    }
    return SiteReport(
        now_ns=time.time_ns(),
        vms=reported,
        progress=state.observed.progress,
        bandwidth=state.settings.bandwidth,
        urls=(await read_servers(client)).api,
    )


def first_link(inventory: Inventory, store_id: int) -> SiteLink:
    link = SiteLink(role=Role.PRIMARY, promotions=(_new_id(),), term=_new_id(), has_run=True)
    return site_roles.confirmed(link, store_id, live_hosts(inventory))


def require_pair(settings: SiteSettings) -> SiteSettings:
    if not settings.paired:
        raise SiteError("this cluster has no second site", hint="see `plasma site pair --help`")
    return settings


async def add(client: Client, selection: SiteSelection) -> list[str]:
    """Replicate the selected VMs, and from now on every VM with these tags or projects."""
    view = await read_view(client)
    specs = [view.named(name) for name in selection.vms]
    present = (vm.spec for vm in view.inventory.vms.values() if vm.spec and not (vm.spec.deleted or vm.spec.staging))
    specs += [spec for spec in present if selection.selects(spec) and spec not in specs]
    for refusal in filter(None, (records.refusal_of_pool(view.inventory, spec.name, spec.pool) for spec in specs)):
        raise SiteError(refusal)

    def with_rules(old: SiteSettings) -> SiteSettings:
        tags, projects = sorted({*old.tags, *selection.tags}), sorted({*old.projects, *selection.projects})
        return replace(require_pair(old), tags=tuple(tags), projects=tuple(projects))

    require_pair(view.state.settings)
    for spec in specs:
        if spec.site is None:
            await standbys.set_link(client, spec, first_link(view.inventory, view.store_id))
    await change_settings(client, with_rules)
    return [spec.name for spec in specs if spec.site is None or spec.site.role is Role.PRIMARY]


async def remove(client: Client, selection: SiteSelection) -> list[str]:
    """Stop replicating the selected VMs, and forget these tags and projects. The standbys stay."""

    def without_rules(old: SiteSettings) -> SiteSettings:
        tags = tuple(tag for tag in old.tags if tag not in selection.tags and not selection.all)
        projects = tuple(name for name in old.projects if name not in selection.projects and not selection.all)
        return replace(require_pair(old), tags=tags, projects=projects)

    view = await read_view(client)
    rules = without_rules(view.state.settings)
    for spec, _ in view.select(SiteSelection(vms=selection.vms), Role.PRIMARY) if selection.vms else ():
        if rules.selects(spec):
            raise SiteError(f"{spec.name} is selected by its tag or project", hint="remove that tag or project instead")
    primaries = [(spec, link) for spec, link in linked_vms(view.inventory) if link.role is Role.PRIMARY]
    removed = [(spec, link) for spec, link in primaries if selection.selects(spec) and not rules.selects(spec)]
    for item in (view.status(spec, link) for spec, link in removed):
        if item.is_urgent:
            raise SiteError(f"{item.name} cannot be removed now: {item.problem}")
    await change_settings(client, without_rules)
    for spec, _ in removed:
        await standbys.set_link(client, spec, None)
    return [spec.name for spec, _ in removed]


async def switch_over(client: Client, selection: SiteSelection, *, dry_run: bool) -> list[Replicated]:
    """Shut the VMs down, so that the other site starts them once it has their last writes."""
    return await _when_ready(client, lambda view: _switch_over(client, view, selection, dry_run=dry_run))


async def _switch_over(client: Client, view: SiteView, selection: SiteSelection, *, dry_run: bool) -> list[Replicated]:
    def drain(spec: VmSpec, link: SiteLink) -> SiteLink:
        if link.role is Role.DRAINING:
            return link
        stalled = view.state.observed.peer.progress.standbys.get(spec.uuid, records.StandbyProgress()).problem
        if problem := view.status(spec, link).problem or view.state.observed.peer_problem or stalled:
            raise _NotReady(f"{spec.name} cannot be switched over: {problem}")
        return site_roles.draining(link, _new_id())

    return await _change(client, view, view.select(selection, *SOURCES)[::-1], drain, dry_run=dry_run)


async def promote(client: Client, selection: SiteSelection, *, dry_run: bool) -> list[Replicated]:
    """Make this site the primary with the data that it has. This also cancels a switchover that is still draining."""
    view = await read_view(client)

    def take_over(spec: VmSpec, link: SiteLink) -> SiteLink:
        item, is_confirmed = view.status(spec, link), link.is_confirmed_in(view.store_id)
        if link.role is Role.FENCED and spec.name not in selection.vms:
            raise SiteError(f"{spec.name} is fenced, so its data may be outdated", hint="to promote it anyway, name it")
        if link.role is Role.STANDBY and item.lag_s is None and not link.has_run:
            raise SiteError(f"{spec.name} cannot be promoted, because its first copy is incomplete")
        if link.role is Role.PRIMARY and item.is_running and spec.name not in selection.vms:
            return link
        if is_confirmed and (link.role is Role.PROMOTING or (link.role is Role.PRIMARY and not item.is_urgent)):
            return link
        return site_roles.promoted(link, view.other_link(spec), _new_id(), view.store_id, live_hosts(view.inventory))

    selected = view.select(selection, Role.STANDBY, Role.PROMOTING, Role.FENCED, *SOURCES)
    usable, skipped = [], []
    for spec, link in selected:  # In a disaster, one unusable standby must not hold up the others.
        try:
            take_over(spec, link)
            usable.append((spec, link))
        except SiteError as error:
            if spec.name in selection.vms:
                raise
            skipped.append(replace(view.status(spec, link), role="skipped", problem=str(error)))
    items = await _change(client, view, usable, take_over, dry_run=dry_run)
    if not dry_run and not view.state.settings.paired:
        await change_settings(client, lambda settings: settings)  # This starts the coordinator.
    return [*items, *skipped]


async def demote(client: Client, selection: SiteSelection, *, dry_run: bool) -> list[Replicated]:
    """Give up this site's data, so that the VMs become standbys of the other site."""
    return await _when_ready(client, lambda view: _demote(client, view, selection, dry_run=dry_run))


async def _demote(client: Client, view: SiteView, selection: SiteSelection, *, dry_run: bool) -> list[Replicated]:
    def release(spec: VmSpec, link: SiteLink) -> SiteLink:
        other = view.other_link(spec)
        if other is None or other.role is not Role.PRIMARY or view.state.observed.peer_problem:
            hint = "use `plasma site switchover`, or promote it at one of the sites"
            raise _NotReady(f"the other site has not confirmed that it is the primary of {spec.name}", hint=hint)
        if site_roles.may_follow(link, other):
            return link
        refuse_if_protected(spec)
        return site_roles.demoted(link, other, _new_id(), view.store_id)

    roles = (Role.FENCED, Role.STANDBY, Role.PROMOTING, *SOURCES)
    selected = [it for it in view.select(selection, *roles) if it[1].role is Role.FENCED or it[0].name in selection.vms]
    return await _change(client, view, selected, release, dry_run=dry_run)


async def compare(client: Client, selection: SiteSelection, *, repair: bool) -> list[Replicated]:
    """Ask the follower to read every byte at both sites. The result appears in the status."""
    return await _when_ready(client, lambda view: _compare(client, view, selection, repair=repair))


async def _compare(client: Client, view: SiteView, selection: SiteSelection, *, repair: bool) -> list[Replicated]:
    def request(spec: VmSpec, link: SiteLink) -> SiteLink:
        other = view.other_link(spec)
        if other is None or not (site_roles.may_follow(link, other) or site_roles.may_follow(other, link)):
            raise _NotReady(f"{spec.name} cannot be compared: {view.status(spec, link).problem}")
        return replace(link, comparison=_new_id(), repair=repair)

    return await _change(client, view, view.select(selection, Role.PRIMARY, Role.STANDBY), request, dry_run=False)


async def _when_ready(client: Client, request: Callable[[SiteView], Awaitable[list[Replicated]]]) -> list[Replicated]:
    """Carry out a request that depends on the other site. Refuse it only once a newer report has had time to arrive.

    The stored report may still show a promotion that has finished, or the reconnection after a change of disks.
    """
    async for _ in Polling(_REPORT_S, _POLL_S):
        with contextlib.suppress(_NotReady):
            return await request(await read_view(client))
    return await request(await read_view(client))


async def _change(
    client: Client,
    view: SiteView,
    selected: Sequence[tuple[VmSpec, SiteLink]],
    change: Callable[[VmSpec, SiteLink], SiteLink],
    *,
    dry_run: bool,
) -> list[Replicated]:
    """Change the links unless one is refused, and return the earlier status of the VMs."""
    changes = [(spec, change(spec, link)) for spec, link in selected]
    for done, (spec, link) in enumerate(() if dry_run else changes):
        try:
            if link != spec.site:
                await standbys.set_link(client, spec, link)
        except PlasmaError as error:
            if not done:
                raise
            raise OutcomeUnknown(f"only {done} of the VMs were changed: {error}", hint="repeat the command") from error
    return [view.status(spec, link) for spec, link in selected]


def _new_id() -> str:
    return secrets.token_hex(8)

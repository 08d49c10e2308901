"""An operator's requests. Each checks all selected VMs, and then records a wish that the coordinator carries out."""

import contextlib
import secrets
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.waiting import Polling
from plasmacloud.client import Client, OutcomeUnknown
from plasmacloud.common.http_api.discovery import read_servers
from plasmacloud.vmc.model import site_roles
from plasmacloud.vmc.model.invariants import Grounds
from plasmacloud.vmc.model.inventory import Inventory, InventoryReader
from plasmacloud.vmc.model.records import ALIVE, OWNERS, REPORTS, VMS, VmSpec
from plasmacloud.vmc.model.site_roles import ACTIVE, FORMER, PASSIVE, SOURCES, TOMBSTONES, Event, Role, SiteLink
from plasmacloud.vmc.model.start_order import in_start_order
from plasmacloud.vmc.model.store_identity import (
    read_store_id,
)
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.vms.errors import no_such_vm, refuse_if_protected
from plasmacloud.vmc.service.vms.reads import read_keys
from plasmacloud.vmc.sites import records, standbys
from plasmacloud.vmc.sites.capacity import unplaceable
from plasmacloud.vmc.sites.pairing import PeerRecord, change_settings
from plasmacloud.vmc.sites.peer import Peer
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
_REQUESTED: Final = Grounds(has_consent=True)

_Selected = Sequence[tuple[VmSpec, SiteLink]]
_Change = Callable[[VmSpec, SiteLink], SiteLink]


class _NotReady(SiteError):
    """A request was refused because of the other site's last report, which may be outdated. Nothing was changed."""


class SiteView(NamedTuple):
    inventory: Inventory
    state: SiteState
    store_id: int

    def status(self, spec: VmSpec, link: SiteLink) -> Replicated:
        return vm_status(self.inventory, self.state, spec, link, time.time_ns())

    def other_link(self, spec: VmSpec) -> SiteLink | None:
        return self.state.observed.peer.link(spec.uuid)

    def observing(self, **fields: object) -> "SiteView":
        return self._replace(state=replace(self.state, observed=replace(self.state.observed, **fields)))

    def starting(self, specs: Sequence[VmSpec]) -> "SiteView":
        """Return the view in which only these standbys compete for the hosts of this site."""
        cannot_run = unplaceable(self.inventory, specs)
        return self.observing(progress=replace(self.state.observed.progress, cannot_run=cannot_run))

    def select(self, selection: SiteSelection, *roles: Role) -> list[tuple[VmSpec, SiteLink]]:
        """Return the selected VMs that have these roles, in their start order.

        A named VM must have one of the roles, and a VM that is no longer replicated must be named.
        """
        specs = [
            spec
            for spec, link in (*linked_vms(self.inventory), *records.detached_vms(self.inventory))
            if link.role in roles and (spec.name in selection.vms if link.role in FORMER else selection.selects(spec))
        ]
        for name in sorted(set(selection.vms) - {spec.name for spec in specs}):
            spec = self.named(name)
            state = f"has the role {spec.site.role} at this site" if spec.site else "is not replicated"
            raise SiteError(f"{name} {state}", hint=f"this command needs the role {' or '.join(roles)}")
        if not specs:
            raise SiteError(f"no selected VM has the role {' or '.join(roles)} here", hint="see `plasma site status`")
        return [(spec, spec.site_link) for spec in in_start_order(specs) if spec.site_link is not None]

    def named(self, name: str) -> VmSpec:
        vm = self.inventory.vms.get(name)
        if vm is None or vm.spec is None or vm.spec.deleted or vm.spec.staging:
            raise no_such_vm(name, self.inventory.vms)
        return vm.spec


async def read_view(client: Client) -> SiteView:
    stored = await client.get(records.PREFIX, prefix=True)
    state = SiteState.of({kv.key.decode(): kv for kv in stored})
    return SiteView(await vms.read_inventory(client), state, await read_store_id(client))


async def read_report(client: Client, reader: InventoryReader, starting: Collection[str] = ()) -> SiteReport:
    """Return what the other site may know. The links are read now, because an outdated one could let a VM start.

    With ``starting``, capacity is judged only for the standbys whose UUIDs begin with these eight digits.
    """
    view = await read_keys(client, VMS, OWNERS, REPORTS, ALIVE, TOMBSTONES, records.PREFIX)
    store_id = await read_store_id(client)
    inventory, state = reader.read(view), SiteState.of(view)
    live, progress = live_hosts(inventory), state.observed.progress
    reported = {
        uuid: ReportedVm("", site_roles.reported(link, store_id)) for uuid, link in records.tombstones_in(view).items()
    }
    for spec, link in (*records.detached_vms(inventory), *linked_vms(inventory)):
        name, is_up = "" if link.role in FORMER else spec.name, records.is_up(inventory.vms[spec.name])
        reported[spec.uuid] = ReportedVm(name, site_roles.reported(link, store_id, live), is_up)
    own = {spec.uuid: spec for spec, link in linked_vms(inventory) if link.role in PASSIVE}
    valid = {uuid: it.as_valid_for(own[uuid]) if uuid in own else it for uuid, it in progress.standbys.items()}
    progress = replace(progress, standbys=valid)
    if starting:
        inventory = await vms.read_inventory(client)
        specs = [spec for spec, link in linked_vms(inventory) if link.resume and spec.uuid[:8] in starting]
        progress = replace(progress, cannot_run=unplaceable(inventory, specs))
    return SiteReport(
        now_ns=time.time_ns(),
        vms={uuid: vm for uuid, vm in reported.items() if vm.name},
        former={uuid: vm for uuid, vm in reported.items() if not vm.name},
        progress=progress,
        bandwidth=state.settings.bandwidth,
        urls=(await read_servers(client)).api,
        rules=state.settings.rules if state.settings.shares_settings else (),
    )


def first_link(inventory: Inventory, store_id: int, former: SiteLink | None = None) -> SiteLink:
    return site_roles.added(former, _new_id(), store_id, live_hosts(inventory))


def require_pair(settings: SiteSettings) -> SiteSettings:
    if not settings.paired:
        raise SiteError("this cluster has no second site", hint="see `plasma site pair --help`")
    return settings


async def add(client: Client, selection: SiteSelection) -> list[str]:
    """Replicate the selected VMs, and from now on every VM with these tags or projects."""
    view = await read_view(client)
    specs = [view.named(name) for name in selection.vms]
    present = (
        vm.spec for vm in view.inventory.vms.values() if vm.spec and not (vm.spec.deleted or vm.spec.is_temporary)
    )
    specs += [spec for spec in present if selection.selects(spec) and spec not in specs]
    for refusal in filter(None, (records.refusal_of_pool(view.inventory, spec.name, spec.pool) for spec in specs)):
        raise SiteError(refusal)
    require_pair(view.state.settings)
    for spec in specs:
        if spec.site is None:
            await standbys.set_link(client, spec, first_link(view.inventory, view.store_id, spec.former_site))
    await change_settings(client, lambda old: require_pair(old).with_rules(dict.fromkeys(selection.rules, 0)))
    return [spec.name for spec in specs if spec.site is None or spec.site.role is Role.PRIMARY]


async def remove(client: Client, selection: SiteSelection) -> list[str]:
    """Stop replicating the selected VMs, and forget these tags and projects. The standbys stay."""

    def without_rules(old: SiteSettings) -> SiteSettings:
        return require_pair(old).with_rules(dict.fromkeys(old.rules if selection.all else selection.rules))

    view = await read_view(client)
    rules = without_rules(view.state.settings)
    for spec, _ in view.select(SiteSelection(vms=selection.vms), Role.PRIMARY) if selection.vms else ():
        if rules.selects(spec):
            raise SiteError(f"{spec.name} is selected by its tag or project", hint="remove that tag or project instead")
    primaries = [(spec, link) for spec, link in linked_vms(view.inventory) if link.role is Role.PRIMARY]
    removed = [(spec, link) for spec, link in primaries if selection.selects(spec) and not rules.selects(spec)]
    for spec, link in removed:
        if (item := view.status(spec, link)).is_urgent:
            raise SiteError(f"{item.name} cannot be removed now: {item.problem}")
        if (live := live_hosts(view.inventory)) and link.waits_among(live):
            raise SiteError(f"the other site may have taken over {spec.name}", hint="if not, run `plasma site resume`")
    await change_settings(client, without_rules)
    for spec, link in removed:
        await standbys.set_link(client, spec, site_roles.after(link, Event.REMOVED), _REQUESTED)
    return [spec.name for spec, _ in removed]


async def switch_over(client: Client, selection: SiteSelection, *, dry_run: bool) -> list[Replicated]:
    """Shut the VMs down, so that the other site starts them once it has their last writes."""
    return await _when_ready(client, lambda view: _switch_over(client, view, selection, dry_run=dry_run))


async def _switch_over(client: Client, view: SiteView, selection: SiteSelection, *, dry_run: bool) -> list[Replicated]:
    def drain(spec: VmSpec, link: SiteLink) -> SiteLink:
        if link.role is Role.DRAINING:
            return link
        if problem := observed.peer_problem:
            raise _NotReady(f"{spec.name} cannot be switched over: {problem}")
        if spec.disk not in view.inventory.replicas.copies and view.other_link(spec) is None:
            raise SiteError(f"{spec.name} cannot be switched over, because it has no disk")
        stalled = observed.peer.progress.standbys.get(spec.uuid, records.StandbyProgress()).problem
        if problem := view.status(spec, link).problem or stalled:
            raise _NotReady(f"{spec.name} cannot be switched over: {problem}")
        return site_roles.draining(link, _new_id())

    observed, selected = view.state.observed, view.select(selection, *SOURCES)
    if not observed.peer_problem and any(spec.uuid in observed.peer.progress.cannot_run for spec, _ in selected):
        cannot_run = await _unplaceable_there(client, selected)
        view = view.observing(
            peer=replace(observed.peer, progress=replace(observed.peer.progress, cannot_run=cannot_run))
        )
    usable, skipped = _set_aside(view, selection, selected, drain)
    # A dependency drains first, so that the other site knows to wait for it.
    return [*_as_plan(view, await _change(client, view, usable, drain, dry_run=dry_run))[::-1], *skipped]


async def _unplaceable_there(client: Client, selected: _Selected) -> dict[str, str]:
    """Ask the other site, which cannot run all its standbys together, whether it can run these."""
    if (peer := records.decode((await client.get(records.PEER)).first, PeerRecord)) is None:
        raise SiteError("the sites are not paired")
    query = "?starting=" + "-".join(spec.uuid[:8] for spec, _ in selected)
    return (await Peer(peer.address).request("GET", SiteReport, None, query)).progress.cannot_run


async def promote(client: Client, selection: SiteSelection, *, dry_run: bool) -> list[Replicated]:
    """Make this site the primary with the data that it has. This includes what `resume` does."""

    def take_over(spec: VmSpec, link: SiteLink) -> SiteLink:
        item, is_confirmed = view.status(spec, link), link.is_confirmed_in(view.store_id)
        progress = view.state.observed.progress.standbys.get(spec.uuid, records.StandbyProgress())
        if link.role is Role.FENCED and spec.name not in selection.vms:
            raise SiteError(f"{spec.name} is fenced, so its data may be outdated", hint="to promote it anyway, name it")
        is_complete = link.has_run or (progress.data_ns and progress.term == link.term)
        if link.role in (Role.STANDBY, Role.RETIRED) and not is_complete:
            raise SiteError(f"{spec.name} cannot be promoted, because its first copy is incomplete")
        if link.role is Role.PRIMARY and item.is_running and spec.name not in selection.vms:
            return link
        if is_confirmed and (link.role is Role.PROMOTING or (link.role is Role.PRIMARY and not item.is_urgent)):
            return link
        return site_roles.promoted(link, view.other_link(spec), _new_id(), view.store_id, live_hosts(view.inventory))

    view = await read_view(client)
    usable, skipped = _set_aside(view, selection, view.select(selection, *PASSIVE, *ACTIVE), take_over)
    view = view.starting([spec for spec, link in usable if link.role not in SOURCES and link.resume])
    return [*_as_plan(view, await _change(client, view, usable, take_over, dry_run=dry_run)), *skipped]


async def resume(client: Client, selection: SiteSelection, *, dry_run: bool) -> list[Replicated]:
    """Let this site's own VMs start without the other site, and cancel their switchovers. This fences nothing."""
    view = await read_view(client)
    live = live_hosts(view.inventory)

    def is_held(spec: VmSpec, link: SiteLink) -> bool:
        is_cleared = link.is_confirmed_in(view.store_id) and set(live) <= set(link.hosts)
        other = view.other_link(spec)
        return link.role is Role.DRAINING or not is_cleared or bool(other and site_roles.is_ahead(other, link))

    def release(spec: VmSpec, link: SiteLink) -> SiteLink:
        other = view.other_link(spec)
        if other is not None and other.role not in site_roles.GONE and site_roles.is_ahead(other, link):
            raise SiteError(f"the other site has taken over {spec.name}", hint="see `plasma site status`")
        if other is not None and site_roles.is_ahead(other, link) and spec.name not in selection.vms:
            raise SiteError(f"the other site has taken over {spec.name} and deleted it; to keep it, name it")
        if link.role is Role.DRAINING and link.waits_among(live):
            link = site_roles.after(link, Event.RESUMED)
        return site_roles.promoted(link, None, _new_id(), view.store_id, live)

    held = [(spec, link) for spec, link in view.select(selection, *SOURCES) if is_held(spec, link)]
    usable, skipped = _set_aside(view, selection, held, release)
    return [*_as_plan(view, await _change(client, view, usable, release, dry_run=dry_run)), *skipped]


async def withdraw(client: Client, selection: SiteSelection, *, dry_run: bool) -> list[Replicated]:
    """Undo the takeovers of which the other site has not learnt. The VMs are powered off, and keep their data."""

    def undo(spec: VmSpec, link: SiteLink) -> SiteLink:
        if not _can_withdraw(view, spec, link):
            hint = "move it with `plasma site switchover`, or promote it at the other site"
            raise SiteError(f"{spec.name} has no promotion that is unknown to the other site", hint=hint)
        return site_roles.withdrawn(link)

    view = await read_view(client)
    selected = view.select(selection, Role.PRIMARY, Role.PROMOTING)
    usable, _ = _set_aside(view, selection, selected, undo)
    return await _change(client, view, usable or selected, undo, dry_run=dry_run)


def _can_withdraw(view: SiteView, spec: VmSpec, link: SiteLink) -> bool:
    other = view.other_link(spec)
    is_known = other is not None and site_roles.knows(other, link)
    return bool(link.withdraws_to) and link.is_confirmed_in(view.store_id) and not is_known


async def demote(client: Client, selection: SiteSelection, *, dry_run: bool, discard: bool = False) -> list[Replicated]:
    """Make the VMs standbys of the other site. Unless told to ``discard`` it, a snapshot keeps this site's data."""
    return await _when_ready(client, lambda view: _demote(client, view, selection, dry_run=dry_run, discard=discard))


async def _demote(
    client: Client, view: SiteView, selection: SiteSelection, *, dry_run: bool, discard: bool
) -> list[Replicated]:
    def release(spec: VmSpec, link: SiteLink) -> SiteLink:
        standby = as_standby(spec, link)
        has_own_data = link.saves_unsent or (link.role, link.promotions) != (standby.role, standby.promotions)
        return replace(standby, saves_unsent=has_own_data and not discard)

    def as_standby(spec: VmSpec, link: SiteLink) -> SiteLink:
        other = view.other_link(spec)
        if view.state.observed.peer_problem and _can_withdraw(view, spec, link):
            refuse_if_protected(spec)
            return site_roles.demoted(link, site_roles.withdrawn(link), _new_id(), view.store_id)
        if other is None or other.role is not Role.PRIMARY or view.state.observed.peer_problem:
            hint = "use `plasma site switchover`, or promote it at one of the sites"
            raise _NotReady(f"the other site has not confirmed that it is the primary of {spec.name}", hint=hint)
        if site_roles.may_follow(link, other):
            return link
        refuse_if_protected(spec)
        return site_roles.demoted(link, other, _new_id(), view.store_id)

    roles = (*PASSIVE, *ACTIVE, Role.DETACHED)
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


def _set_aside(
    view: SiteView, selection: SiteSelection, selected: _Selected, change: _Change
) -> tuple[_Selected, list[Replicated]]:
    """Separate the VMs whose change is refused, so that they do not hold up the others. A named VM still does."""
    usable, skipped = [], []
    for spec, link in selected:
        try:
            change(spec, link)
            usable.append((spec, link))
        except SiteError as error:
            if spec.name in selection.vms or isinstance(error, _NotReady):
                raise
            skipped.append(replace(view.status(spec, link), role="skipped", problem=str(error)))
    return usable, skipped


def _as_plan(view: SiteView, items: list[Replicated]) -> list[Replicated]:
    order = {name: number for number, name in enumerate((item.name for item in items if item.should_run), 1)}
    return [replace(it, start_order=order.get(it.name, 0), after=view.named(it.name).after) for it in items]


async def _change(
    client: Client, view: SiteView, selected: _Selected, change: _Change, *, dry_run: bool
) -> list[Replicated]:
    """Change the links unless one is refused, and return the earlier status of the VMs."""
    changes = [(spec, change(spec, link)) for spec, link in selected]
    for done, (spec, link) in enumerate(() if dry_run else changes):
        try:
            if link != spec.site:
                await standbys.set_link(client, spec, link, _REQUESTED, view.inventory.vms[spec.name].owner)
        except PlasmaError as error:
            if not done:
                raise
            raise OutcomeUnknown(f"only {done} of the VMs were changed: {error}", hint="repeat the command") from error
    if not dry_run and not view.state.settings.paired:
        await change_settings(client, lambda settings: settings)  # This starts the coordinator.
    return [view.status(spec, link) for spec, link in selected]


def _new_id() -> str:
    return secrets.token_hex(8)

"""Answers "what would we lose if this site died now?" from the records. This module is pure.

A lag is measured on the standby's clock, from when it asked for its last committed round. It is shown as it was last
measured, and grows with the age of that measurement once the next one is overdue.
"""

from collections.abc import Callable, Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.base.units import format_duration, format_size
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.lifecycle import has_powered_off
from plasmacloud.vmc.model.records import POWER_CUT, VmSpec
from plasmacloud.vmc.model.site_roles import ACTIVE, AWAITS_PEER, FORMER, PASSIVE, SOURCES, Role, SiteLink, knows
from plasmacloud.vmc.service.machine_loss import join_names
from plasmacloud.vmc.sites.advice import Advice, advise
from plasmacloud.vmc.sites.records import (
    Provisions,
    Replicated,
    SiteSettings,
    SiteState,
    StandbyProgress,
    is_up,
    linked_vms,
    live_hosts,
    refusal_of_pool,
)

_NO_STANDBY: Final = "it has no complete standby yet"
_NOT_SHUT_DOWN: Final = (
    "the guest did not shut down in time; run `plasma vm stop --force {name}` to continue, or `plasma site resume`"
)
_NO_REPLICA: Final = "no working drive has its data; see `plasma status` at its site"
_UNAVAILABLE: Final = f"its standby is unavailable: {_NO_REPLICA}"
_OVERDUE_S: Final = 10.0
_SENDING_ROLES: Final = (*SOURCES, "promoted")


class SiteStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The replication of VMs, buckets and metrics. ``problem`` concerns the pair as a whole."""

    summary: str
    problem: str
    settings: SiteSettings
    items: tuple[Replicated, ...]
    unreplicated_vms: tuple[str, ...]
    rehearsal_vms: tuple[str, ...]

    @property
    def is_healthy(self) -> bool:
        return not self.problem and not any(item.problem for item in self.items)

    def reduced_to(self, sees_vm: Callable[[str], bool]) -> "SiteStatus":
        return replace(
            self,
            items=tuple(item for item in self.items if item.kind != "vm" or sees_vm(item.name)),
            unreplicated_vms=tuple(filter(sees_vm, self.unreplicated_vms)),
            rehearsal_vms=tuple(filter(sees_vm, self.rehearsal_vms)),
        )


def site_status(
    inventory: Inventory, state: SiteState, now_ns: int, services: tuple[Replicated, ...] | None = None
) -> SiteStatus:
    """Assess the site. ``services`` replaces the coordinator's last description of the buckets and metrics."""
    observed = state.observed
    items = [vm_status(inventory, state, spec, link, now_ns) for spec, link in linked_vms(inventory)]
    others = [it.spec for it in inventory.vms.values() if it.spec and not (it.spec.site or it.spec.deleted)]
    refusals = {it.name: refusal_of_pool(inventory, it.name, it.pool) for it in filter(state.settings.selects, others)}
    items += [Replicated(kind="vm", name=name, role="refused", problem=why) for name, why in refusals.items() if why]
    items += _unmatched_vms(inventory, state, others)
    reported = {(item.kind, item.name): item for item in observed.peer.progress.services}
    own = {(kind, name): Replicated(kind=kind, name=name, role="") for kind, name in reported}
    own |= {(item.kind, item.name): item for item in (observed.progress.services if services is None else services)}
    items += [_with_other_side(own[key], reported.get(key), state, now_ns) for key in sorted(own)]
    links = {name: vm.spec.site for name, vm in inventory.vms.items() if vm.spec and vm.spec.site}
    unreplicated = tuple(spec.name for spec in others if not spec.is_temporary)
    return SiteStatus(
        summary=_summarize([item for item in items if item.role != Role.RETIRED], len(unreplicated)),
        problem=_pair_problem(state, now_ns),
        settings=state.settings,
        items=tuple(items),
        unreplicated_vms=unreplicated,
        rehearsal_vms=tuple(name for name, link in links.items() if link.role is Role.REHEARSAL),
    )


def describe_lacks(items: Iterable[Replicated]) -> list[str]:
    """Return one warning for each group of VMs that would miss the same things after a takeover."""
    vms_of, things_of = dict[str, list[str]](), dict[tuple[str, ...], list[str]]()
    for item in items:
        for thing in item.lacks:
            vms_of.setdefault(thing, []).append(item.name)
    for thing, names in vms_of.items():
        things_of.setdefault(tuple(names), []).append(thing)
    return [f"after a takeover, {join_names(names)} would lack {', '.join(it)}" for names, it in things_of.items()]


def _unmatched_vms(inventory: Inventory, state: SiteState, unreplicated: list[VmSpec]) -> Iterable[Replicated]:
    """Describe the other site's VMs that this site lacks, or has without replicating them."""
    peer, twins = state.observed.peer, {spec.uuid: spec for spec in unreplicated if not spec.staging}
    linked = {spec.uuid for spec, _ in linked_vms(inventory)}
    for uuid, theirs in sorted((peer.former | peer.vms).items()):
        twin, other = twins.get(uuid), theirs.link
        if twin is None:
            if uuid not in linked and other.role in SOURCES:
                problem = state.observed.progress.standbys.get(uuid, StandbyProgress()).problem
                yield Replicated(kind="vm", name=theirs.name, role="missing", other_role="primary", problem=problem)
            continue
        item = Replicated(kind="vm", name=twin.name, role=Role.DETACHED.value, other_role=other.role.value)
        advice = advise(twin.former_site or SiteLink(role=Role.DETACHED), other, is_waiting=False)
        if advice and (other.role in ACTIVE or (theirs.is_running and twin.running)):
            yield replace(item, problem=advice.value, is_urgent=twin.running)
        elif other.role is Role.FENCED:
            yield replace(
                item, problem=f"the other site's copy is fenced; run `plasma site replicate {twin.name}` here"
            )


def vm_status(inventory: Inventory, state: SiteState, spec: VmSpec, link: SiteLink, now_ns: int) -> Replicated:
    observed, is_source = state.observed, link.role in SOURCES
    theirs = observed.peer.vm(spec.uuid)
    other = theirs.link if theirs else None
    side, standby = (observed.peer.progress, other) if is_source else (observed.progress, link)
    progress = side.standbys.get(spec.uuid, StandbyProgress())
    progress = progress.as_valid_for(spec) if link.role in PASSIVE else progress
    lag_s, is_unavailable = None, spec.uuid in side.unavailable
    is_usable = standby is not None and standby.role not in FORMER and knows(link, standby) and not is_unavailable
    if progress.data_ns and is_usable and standby is not None and progress.term == standby.term:
        overdue_s = _peer_overdue_s(state, now_ns) if is_source else _overdue_s(now_ns - side.at_ns)
        lag_s = round(max(0.0, (side.at_ns - progress.data_ns) / 1e9) + overdue_s, 1)
    vm = inventory.vms[spec.name]
    is_running = is_up(vm) and vm.owner is not None and vm.owner.incarnation in live_hosts(inventory)
    is_waiting = link.waits_among(live_hosts(inventory)) and not is_running and (spec.running or other is None)
    advice = advise(link, other, is_waiting=is_waiting or (is_source and vm.pool_says == AWAITS_PEER))
    urgent = advice.value.format(name=spec.name) if advice else ""
    if vm.has_missed_shutdown and link.role is Role.DRAINING:
        urgent = urgent or _NOT_SHUT_DOWN.format(name=spec.name)
    urgent = urgent or _handover_problem(link, other, progress, _pair_problem(state, now_ns))
    item = Replicated(
        kind="vm",
        name=spec.name,
        role=link.role.value,
        other_role=other.role.value if other else "",
        lag_s=lag_s,
        activity=progress.activity,
        is_urgent=bool(urgent),
        is_running=is_running if is_source else theirs is not None and theirs.is_running,
        was_powered_off=vm.owner is not None and vm.owner.reason == POWER_CUT,
        should_run=spec.running and not has_powered_off(spec, vm.owner) if link.is_writable else link.resume,
        cannot_run=_NO_REPLICA if is_unavailable else progress.unfit or side.cannot_run.get(spec.uuid, ""),
        received_bytes=progress.received_bytes,
        differing_bytes=progress.compared.get(link.comparison),
        lacks=_lacks(spec, (observed if is_source else observed.peer).progress.provisions, side.provisions),
    )
    problem = urgent or _role_problem(link, other)
    is_retired = Role.RETIRED in (link.role, other.role if other else None)
    if is_copied := not (problem or is_retired or link.role is Role.PROMOTING):
        problem = _UNAVAILABLE if is_unavailable else _copy_problem(item, link, progress, state.settings)
    is_unacknowledged = bool(urgent) and link.role is Role.PRIMARY and advice is not Advice.PROMOTED_AND_WAITING
    awaits_first_round = is_copied and lag_s is None and not (is_unavailable or progress.problem)
    shares_name = is_source or link.role is Role.STANDBY
    if not problem and shares_name and theirs is not None and theirs.name not in ("", spec.name):
        problem = f"it is {theirs.name} at the other site, and the standby waits for its new name to be free"
    return replace(item, problem=problem, is_transitional=is_unacknowledged or awaits_first_round)


def _lacks(spec: VmSpec, of_source: Provisions, of_standby: Provisions) -> tuple[str, ...]:
    if spec.uuid not in of_source or spec.uuid not in of_standby:
        return ()
    scopes = spec.project, spec.uuid
    present = {thing for scope in scopes for thing in of_standby.get(scope, ())}
    return tuple(thing for scope in scopes for thing in of_source.get(scope, ()) if thing not in present)


def _handover_problem(own: SiteLink, other: SiteLink | None, progress: StandbyProgress, pair_problem: str) -> str:
    """Describe a switchover or promotion that is stuck, so that the VM may be running at neither site."""
    if own.role is Role.PROMOTING:
        return progress.problem
    roles = {own.role, other.role if other else None}
    if pair_problem and (Role.DRAINING in roles or roles == {Role.STANDBY}):
        return f"its switchover is interrupted, so it may be down at both sites: {pair_problem}"
    return ""


def _role_problem(own: SiteLink, other: SiteLink | None) -> str:
    """Describe a pair of roles between which nothing is replicated."""
    if own.role is Role.PROMOTING:
        return ""
    remedy = "lift any deletion protection of the standby, and name it in `plasma site demote` at its site"
    if Role.RETIRED in (roles := {own.role, other.role if other else own.role}):
        is_back = not roles.isdisjoint(SOURCES)
        return f"its standby is retired; to overwrite that, {remedy}" * is_back
    if own.role is Role.STANDBY and other is not None and other.role is Role.DETACHED:
        return "the other site no longer replicates it; run `plasma site replicate` there, or delete the standby"
    if own.role is Role.STANDBY and (other is None or other.role in FORMER):
        return "the other site no longer replicates it; promote or delete the standby"
    if other is not None and other.role is Role.FENCED:
        return "it is not replicated, because it is fenced at the other site; see `plasma site status` there"
    if other is not None and other.role not in FORMER and not knows(own, other) and not knows(other, own):
        return f"its standby is from an earlier source; to overwrite that, {remedy}"
    return ""


def _copy_problem(item: Replicated, own: SiteLink, progress: StandbyProgress, settings: SiteSettings) -> str:
    if item.lag_s is None:
        return _NO_STANDBY + (progress.problem and f": {progress.problem}")
    if item.lag_s > settings.lag_target_s:
        cause = progress.problem and f": {progress.problem}"
        return f"its standby is more than {settings.lag_target_s:g}s behind{cause}"
    if item.differing_bytes and not own.repair:
        return f"{format_size(item.differing_bytes)} of its standby differ; run `plasma site compare --repair`"
    return item.cannot_run and f"its standby could not run: {item.cannot_run}"


def _with_other_side(item: Replicated, theirs: Replicated | None, state: SiteState, now_ns: int) -> Replicated:
    """Only the site that sends metrics knows their lag."""
    if theirs is None:
        return item
    if item.lag_s is None and theirs.lag_s is not None and item.role not in _SENDING_ROLES:
        item = replace(item, lag_s=round(theirs.lag_s + _peer_overdue_s(state, now_ns), 1))
    return replace(item, other_role=theirs.role)


def _pair_problem(state: SiteState, now_ns: int) -> str:
    observed, tolerated_ns = state.observed, max(_OVERDUE_S, state.settings.lag_target_s) * 1e9
    if not state.settings.paired:
        return ""
    if now_ns - observed.progress.at_ns > tolerated_ns:
        return "no API server of this site coordinates the replication of VMs"
    return observed.peer_problem if now_ns - observed.heard_ns > tolerated_ns else ""


def _overdue_s(age_ns: int) -> float:
    return age_ns / 1e9 if age_ns / 1e9 > _OVERDUE_S else 0.0


def _peer_overdue_s(state: SiteState, now_ns: int) -> float:
    observed = state.observed
    age_ns = now_ns - observed.heard_ns + observed.peer.now_ns - observed.peer.progress.at_ns
    return max(0.0, age_ns / 1e9) if observed.peer_problem else _overdue_s(age_ns)


def _summarize(items: list[Replicated], unreplicated: int) -> str:
    sent = [item for item in items if item.role in _SENDING_ROLES]
    received = [item for item in items if item.role == Role.STANDBY or item.other_role in _SENDING_ROLES]
    sentences = [f"If this site died now, {_loss(sent)}."] if sent else ["This site replicates nothing to another."]
    if unreplicated:
        sentences.append(f"VMs that are not replicated: {unreplicated}.")
    if received := [item for item in received if item not in sent]:
        sentences.append(f"If the other site died now, {_loss(received)}.")
    if vms := [item for item in (*sent, *received) if item.kind == "vm"]:
        ready = sum(item.lag_s is not None and not item.cannot_run for item in vms)
        sentences.append(f"Standbys that could run: {ready} of {len(vms)}.")
    return " ".join(sentences)


def _loss(items: list[Replicated]) -> str:
    lags = [item.lag_s for item in items if item.lag_s is not None]
    parts = [f"the last {format_duration(max(lags), decimals=1)} of its replicated data would be lost"] if lags else []
    if len(lags) < len(items):
        parts.append(f"{len(items) - len(lags)} of its {len(items)} replicated items would have no current copy")
    return ", and ".join(parts)

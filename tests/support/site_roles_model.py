"""Explores every order of the events of `site_roles` at two sites, with cold starts and lost messages.

The model runs the real rules and the real advice. A report may be applied arbitrarily late, which also stands for a
cut link. A restore returns a site's link to any earlier value or to none, keeps its disk, and outlasts the reports in
flight. A disk is the set of its guests' writes. Each guest writes once when it starts. Names are left out, because
a link belongs to a UUID.
"""

from collections import deque
from collections.abc import Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from plasmacloud.vmc.model import site_roles as rules
from plasmacloud.vmc.model.invariants import Grounds, judge
from plasmacloud.vmc.model.site_roles import ACTIVE, GONE, PASSIVE, SOURCES, Event, Role, SiteLink
from plasmacloud.vmc.sites import advice

_CLAIMS: Final = ("promote", "add", "detach", "remove")
"""The requests by which an operator lets a site run the VM, whatever the other does."""
_YIELDS: Final = ("demote", "withdraw")


class Site(NamedTuple):
    link: SiteLink | None
    store_id: int = 1
    host: str = "first"
    is_paired: bool = True
    runs: bool = False
    has_disk: bool = True  # false after a deletion, also if a restore brings the record back
    disk: frozenset[str] = frozenset()
    own_writes: frozenset[str] = frozenset()  # those that were made here, and neither handed over nor released
    drained: str = ""
    report: tuple[SiteLink | None, str] | None = None  # fetched from the other site, and not applied yet
    backups: frozenset[SiteLink | None] = frozenset()
    claim: int = 0  # when an operator or a switchover last put this site in charge; 0 once it has given way
    missed_promotion: bool = False  # the other site had taken over before this site's cold start or restore

    @property
    def reported(self) -> SiteLink | None:
        return self.link and rules.reported(self.link, self.store_id, (self.host,))

    @property
    def writes(self) -> bool:
        return self.runs and self.link is not None and self.link.is_writable


class World(NamedTuple):
    sites: tuple[Site, Site]
    events: int = 0
    is_forced: bool = False  # an operator has overridden the roles


class Violation(Exception):
    """The rules have broken a property. The message ends with the steps that lead there."""


def explore(events: int) -> int:
    """Check all states with at most this many faults and operator's requests, and return their number."""
    link = rules.added(None, "start", 1, ("first",))
    standby = replace(link, role=Role.STANDBY, term="b", hosts=())
    start = World((Site(link, claim=1), Site(standby, backups=frozenset([None]))))
    paths, queue = {start: ""}, deque([start])
    while queue:
        world = queue.popleft()
        if problem := _problem(world):
            raise Violation(f"{problem} after{paths[world]}")
        for step, following in _successors(world, events):
            if following not in paths:
                paths[following] = f"{paths[world]} {step}"
                queue.append(following)
    return len(paths)


def _problem(world: World) -> str:
    for own, other in (world.sites, world.sites[::-1]):
        if not own.own_writes <= own.disk:
            return "writes were overwritten that no operator had released"
        if own.runs and own.missed_promotion:
            return "a returning site has started a promoted VM"
        if own.runs and not world.is_forced and (other.runs or not other.disk <= own.disk):
            return "a switchover has lost a write, or left two writers"
        if (link := own.reported) is None:
            continue
        advised = advice.advise(link, other.reported, is_waiting=False)
        if own.writes and other.writes and not advised:
            return "a site does not report two writers"
        if advised is advice.Advice.RELEASE and own.claim > other.claim and not own.own_writes <= other.disk:
            return "the advice discards the newer data"
    return ""


def _successors(world: World, events: int) -> Iterator[tuple[str, World]]:
    for name, order in (("a", 1), ("b", -1)):
        own, other = world.sites[::order]
        steps = [(step, site, 0) for step, site in _automatic_steps(own, other, f"{name}{world.events}")]
        if world.events < events:
            steps += [(step, site, 1) for step, site in _events(own, other, f"{name}{world.events}")]
        for step, site, cost in steps:
            if site.link != own.link and step not in ("restore", "create"):
                _judge(step, own, site, is_requested=bool(cost))
            peer = other._replace(report=None) if step == "restore" else other
            if step == "pair":
                peer = peer._replace(is_paired=True)
            if step in _YIELDS:
                peer = peer._replace(missed_promotion=False)
            backups = own.backups | {own.link, site.link} if world.events + cost < events else frozenset()
            changed = site._replace(backups=backups)
            sites = (changed, peer) if order == 1 else (peer, changed)
            yield f"{name}:{step}", World(sites, world.events + cost, world.is_forced or step in (*_CLAIMS, *_YIELDS))


def _judge(step: str, own: Site, changed: Site, *, is_requested: bool) -> None:
    """Require that production's invariants accept every step of the rules."""
    peer, drained = own.report if own.report and step == "apply" else (None, "")
    grounds = Grounds(
        has_consent=is_requested, peer=peer, drained=drained, live=(own.host,) if step == "detach" else ()
    )
    if violation := judge("the VM", own.link, changed.link, grounds):
        raise Violation(f"{step} is {violation}: {violation.change}")


def _automatic_steps(own: Site, other: Site, new_id: str) -> Iterator[tuple[str, Site]]:
    link, theirs, are_paired = own.link, other.reported, own.is_paired and other.is_paired
    can_copy = are_paired and other.has_disk
    if link is None or link.role in GONE:
        if can_copy and theirs and not own.disk and rules.may_create_standby(link, theirs):
            standby = SiteLink(role=Role.STANDBY, promotions=theirs.promotions, term=f"new {new_id}")
            standby = rules.confirmed(standby, own.store_id, ())
            yield "create", own._replace(link=standby, has_disk=True, disk=other.disk, claim=0)
        return
    if own.report is not None:
        yield "apply", _applied(own, other, link, rules.after_report(link, *own.report, own.store_id, (own.host,)))
    if are_paired and rules.after_report(link, theirs, other.drained, own.store_id, (own.host,)) != link:
        yield "fetch", own._replace(report=(theirs, other.drained))
    if own.runs and not link.is_writable:
        yield "stop", own._replace(runs=False)
    is_confirmed = link.is_confirmed_in(own.store_id)
    if is_confirmed and not own.is_paired and (detached := rules.unpaired(link, (own.host,))) != link:
        yield "detach", own._replace(link=detached, report=None)
    if own.runs or not own.has_disk:
        return
    if link.role is Role.DETACHED or (is_confirmed and link.is_writable and own.host in link.hosts):
        yield "start", own._replace(runs=True, disk=own.disk | {new_id}, own_writes=own.own_writes | {new_id})
    if is_confirmed and link.role is Role.PROMOTING:
        yield "seal", own._replace(link=rules.after(link, Event.SEALED), drained="")
    if is_confirmed and can_copy and theirs and rules.may_follow(link, theirs) and not theirs.is_restored:
        is_last = theirs.role is Role.DRAINING and not other.runs
        yield "round", own._replace(disk=other.disk, drained=theirs.term if is_last else "")


def _applied(own: Site, other: Site, link: SiteLink, following: SiteLink) -> Site:
    own, change = own._replace(link=following, report=None), (link.role, following.role)
    if change == (Role.DRAINING, Role.STANDBY):
        return own._replace(own_writes=own.own_writes - other.disk, missed_promotion=False, claim=0)
    return own._replace(claim=1) if change == (Role.STANDBY, Role.PROMOTING) else own


def _events(own: Site, other: Site, new_id: str) -> Iterator[tuple[str, Site]]:
    off = own._replace(runs=False, report=None)
    yield "unpair" if own.is_paired else "pair", own._replace(is_paired=not own.is_paired, report=None)
    yield "cold-start", _returned(off._replace(host=new_id), other)
    for backup in own.backups | {own.link}:
        yield "restore", _returned(off._replace(link=backup, store_id=own.store_id + 1), other)
    if own.link is not None and own.link.role not in GONE:
        empty = off._replace(has_disk=False, disk=frozenset(), own_writes=frozenset(), drained="")
        yield "delete", empty._replace(link=rules.deleted(own.link, 0))
        yield from _requests(own._replace(report=None), other, own.link, new_id)


def _requests(own: Site, other: Site, link: SiteLink, new_id: str) -> Iterator[tuple[str, Site]]:
    here, is_confirmed = (own.store_id, (own.host,)), link.is_confirmed_in(own.store_id)
    claiming = own._replace(missed_promotion=False, claim=max(1, other.claim) + 1)
    yielding = own._replace(missed_promotion=False, claim=0)
    if link.role is Role.DRAINING and is_confirmed:
        yield "cancel", own._replace(link=rules.promoted(link, None, new_id, *here))
    elif link.role in (*ACTIVE, *PASSIVE):
        for heard in (None, other.link):  # The first is also what `plasma site resume` does.
            yield "promote", claiming._replace(link=rules.promoted(link, heard, new_id, *here))
    else:
        yield "add", claiming._replace(link=rules.added(link, new_id, *here))
    if link.role is Role.PRIMARY:
        yield "switchover", own._replace(link=rules.draining(link, new_id))
        if is_confirmed and own.host in link.hosts:
            yield "remove", own._replace(link=rules.after(link, Event.REMOVED))
    released = yielding._replace(own_writes=frozenset(), drained="")
    if link.withdraws_to and is_confirmed:
        yield "withdraw", yielding._replace(link=rules.withdrawn(link))
        yield "demote", released._replace(link=rules.demoted(link, rules.withdrawn(link), new_id, own.store_id))
    if other.link is not None and other.link.role is Role.PRIMARY and link.role is not Role.STANDBY:
        yield "demote", released._replace(link=rules.demoted(link, other.link, new_id, own.store_id))


def _returned(own: Site, other: Site) -> Site:
    """Note whether the other site is in charge, even if it has since forgotten or deleted the VM."""
    is_source = own.link is not None and own.link.role in SOURCES
    return own._replace(missed_promotion=is_source and other.claim > own.claim and own.claim <= 1)

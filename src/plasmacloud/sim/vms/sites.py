"""Explores every order of promotions, switchovers, demotions, restores, cold starts and lost messages at two sites.

The model runs the real rules of `site_roles`. A report may be applied arbitrarily late, which also stands for a cut
link. A restore returns a site's link to any earlier value, keeps its disk, and outlasts the reports in flight.
A disk is the set of its guests' writes. Each guest writes once when it starts.
"""

from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from plasmacloud.vmc.model import site_roles as rules
from plasmacloud.vmc.model.site_roles import Role, SiteLink


class Site(NamedTuple):
    link: SiteLink
    store_id: int = 1
    host: str = "first"
    runs: bool = False
    disk: frozenset[str] = frozenset()
    own_writes: frozenset[str] = frozenset()  # those that were made here, and neither handed over nor released
    drained: str = ""
    report: tuple[SiteLink, str] | None = None  # fetched from the other site, and not applied yet
    backups: frozenset[SiteLink] = frozenset()
    missed_promotion: bool = False  # the other site had taken over before this site's cold start or restore


class World(NamedTuple):
    sites: tuple[Site, Site]
    events: int = 0
    is_forced: bool = False  # an operator has promoted or demoted a site


class Violation(Exception):
    """The rules have broken a property. The message ends with the steps that lead there."""


def explore(events: int) -> int:
    """Check all states with at most this many faults and operator's requests, and return their number."""
    link = rules.confirmed(SiteLink(role=Role.PRIMARY, promotions=("start",), term="a"), 1, ("first",))
    start = World((Site(link), Site(replace(link, role=Role.STANDBY, term="b", hosts=()))))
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
        are_writers = all(site.runs and site.link.is_writable for site in world.sites)
        if are_writers and rules.knows(own.link, other.link) and rules.knows(other.link, own.link):
            return "two writers cannot notice each other"
    return ""


def _successors(world: World, events: int) -> Iterator[tuple[str, World]]:
    for name, order in (("a", 1), ("b", -1)):
        own, other = world.sites[::order]
        steps = [(step, site, 0) for step, site in _automatic_steps(own, other, f"{name}{world.events}")]
        if world.events < events:
            steps += [(step, site, 1) for step, site in _events(own, other, f"{name}{world.events}")]
        for step, site, cost in steps:
            peer = other._replace(report=None) if step == "restore" else other
            if step == "demote":  # The promotion has been given up.
                peer = peer._replace(missed_promotion=False)
            backups = own.backups | {own.link, site.link} if world.events + cost < events else frozenset()
            changed = site._replace(backups=backups)
            sites = (changed, peer) if order == 1 else (peer, changed)
            yield f"{name}:{step}", World(sites, world.events + cost, world.is_forced or step in ("promote", "demote"))


def _automatic_steps(own: Site, other: Site, write: str) -> Iterator[tuple[str, Site]]:
    link, is_confirmed = own.link, own.link.is_confirmed_in(own.store_id)
    if own.report is not None:
        following = rules.after_report(link, *own.report, own.store_id, (own.host,))
        is_handed_over = link.role is Role.DRAINING and following.role is Role.STANDBY
        yield (
            "apply",
            own._replace(
                link=following,
                report=None,
                own_writes=own.own_writes - other.disk if is_handed_over else own.own_writes,
                missed_promotion=own.missed_promotion and following.role is not Role.STANDBY,
            ),
        )
    report = rules.reported(other.link, other.store_id), other.drained
    if rules.after_report(link, *report, own.store_id, (own.host,)) != link:
        yield "fetch", own._replace(report=report)
    if own.runs and not link.is_writable:
        yield "stop", own._replace(runs=False)
    if own.runs or not is_confirmed:
        return
    if link.role is Role.PROMOTING:
        yield "seal", own._replace(link=replace(link, role=Role.PRIMARY), drained="")
    if link.is_writable and own.host in link.hosts:
        yield "start", own._replace(runs=True, disk=own.disk | {write}, own_writes=own.own_writes | {write})
    if rules.may_follow(link, other.link) and other.link.is_confirmed_in(other.store_id):
        is_last = other.link.role is Role.DRAINING and not other.runs
        yield "round", own._replace(disk=other.disk, drained=other.link.term if is_last else "")


def _events(own: Site, other: Site, new_id: str) -> Iterator[tuple[str, Site]]:
    link, decided = own.link, own._replace(report=None, missed_promotion=False)
    is_cancel = link.role is Role.DRAINING and link.is_confirmed_in(own.store_id)
    for heard in (None, other.link):
        promoted = rules.promoted(link, heard, new_id, own.store_id, (own.host,))
        yield "cancel" if is_cancel else "promote", decided._replace(link=promoted)
    if link.role is Role.PRIMARY:
        yield "switchover", own._replace(link=rules.draining(link, new_id), report=None)
    if other.link.role is Role.PRIMARY and link.role is not Role.STANDBY:
        demoted = rules.demoted(link, other.link, new_id, own.store_id)
        yield "demote", decided._replace(link=demoted, own_writes=frozenset(), drained="")
    off = own._replace(runs=False, report=None)
    yield "cold-start", _returned(off._replace(host=new_id), other)
    for backup in own.backups | {link}:
        yield "restore", _returned(off._replace(link=backup, store_id=own.store_id + 1), other)


def _returned(own: Site, other: Site) -> Site:
    is_replaced = own.link.is_writable and other.runs and not rules.knows(own.link, other.link)
    return own._replace(missed_promotion=is_replaced)

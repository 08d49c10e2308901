"""Split-brain detection as a pure function of what the servers and database hosts report.

Three sources name the leader: each server's own claim, the election's row, and the session that holds the lock in
``pg_locks``. There may also be two primary databases. If all sources agree, there is one leader. `judge` reports each
pair that disagrees, with evidence.

The sources disagree for a few milliseconds during a normal takeover, so a finding counts only if a second check a
moment later still shows it.
"""

import msgspec

from plasmacloud.election.leadership import Epoch
from plasmacloud.election.session_names import is_candidate

Evidence = dict[str, str | int | bool | None]


class Claim(msgspec.Struct, frozen=True):
    """The status that one server reports. ``instance`` identifies its process, or is empty if not reported."""

    node_id: str
    url: str
    leads: bool
    epoch: Epoch | None
    instance: str = ""


class HostView(msgspec.Struct, frozen=True, kw_only=True):
    """The election state on one database host. ``problem`` is set if the host could not be read.

    ``lock_pid`` is the session named in the election's row, ``locked_by`` is the session that holds the lock, and
    ``locked_as`` is that session's ``application_name``.
    """

    host: str
    problem: str = ""
    writable: bool = False
    timeline: int = 0
    system_id: str = ""
    epoch: Epoch | None = None
    newest_row: int = 0
    holder_id: str = ""
    lock_pid: int = 0
    locked_by: int = 0
    locked_as: str = ""


class ElectionSnapshot(msgspec.Struct, frozen=True):
    """A snapshot of all servers and database hosts. ``unseen`` lists what could not be checked, with the reasons."""

    election: str
    claims: tuple[Claim, ...]
    hosts: tuple[HostView, ...]
    unseen: tuple[str, ...] = ()

    @property
    def primaries(self) -> list[HostView]:
        """The writable hosts, latest timeline first."""
        return sorted((h for h in self.hosts if h.writable), key=lambda h: (-h.timeline, h.host))


class Finding(msgspec.Struct, frozen=True):
    """One inconsistency. ``kind`` and ``about`` (the parties involved) identify it across snapshots."""

    kind: str
    about: str
    summary: str
    evidence: Evidence


def judge(snapshot: ElectionSnapshot) -> list[Finding]:
    """Return all inconsistencies in a snapshot. An empty list means that there is at most one leader."""
    return [
        *_duplicate_ids(snapshot),
        *_two_leaders(snapshot),
        *_epochs_disagree(snapshot),
        *(finding for host in snapshot.primaries for finding in _lock_and_row(snapshot, host)),
        *_two_primaries(snapshot),
        *_fork(snapshot),
    ]


def persistent_findings(first: list[Finding], second: list[Finding]) -> list[Finding]:
    """Return the findings of the second snapshot that were also in the first."""
    before = {(finding.kind, finding.about) for finding in first}
    return [finding for finding in second if (finding.kind, finding.about) in before]


def _duplicate_ids(snapshot: ElectionSnapshot) -> list[Finding]:
    """Find servers that share a node ID. They still exclude each other, but cannot be told apart."""
    found = []
    for node_id in sorted({claim.node_id for claim in snapshot.claims}):
        runs = {claim.instance: claim.url for claim in snapshot.claims if claim.node_id == node_id and claim.instance}
        if len(runs) > 1:
            text = f"{len(runs)} servers use the node ID {node_id}: give each a unique --id"
            evidence: Evidence = {url: f"instance {instance}" for instance, url in runs.items()}
            found.append(Finding("duplicate-id", node_id, text, evidence))
    return found


def _two_leaders(snapshot: ElectionSnapshot) -> list[Finding]:
    leaders = sorted((claim for claim in snapshot.claims if claim.leads), key=lambda claim: claim.node_id)
    if len(leaders) < 2:
        return []
    names = ", ".join(claim.node_id for claim in leaders)
    evidence: Evidence = {f"{claim.node_id} at {claim.url}": f"leads, epoch {claim.epoch}" for claim in leaders}
    return [Finding("two-leaders", names, f"{names} each claim to be the leader", evidence)]


def _epochs_disagree(snapshot: ElectionSnapshot) -> list[Finding]:
    found = []
    for claim in snapshot.claims:
        for host in snapshot.primaries[:1] if claim.leads else []:
            if host.epoch is not None and claim.epoch != host.epoch:
                evidence: Evidence = {claim.node_id: str(claim.epoch), host.host: str(host.epoch)}
                text = f"{claim.node_id} leads with epoch {claim.epoch}, but the database is at {host.epoch}"
                found.append(Finding("epoch-disagreement", f"{claim.node_id}/{host.host}", text, evidence))
    for host in snapshot.primaries:
        if host.epoch is not None and host.newest_row != host.epoch.number:
            evidence = {"leadership_state": host.epoch.number, "leader_epochs": host.newest_row}
            text = f"on {host.host} the newest row of leader_epochs is not the epoch in leadership_state"
            found.append(Finding("epoch-disagreement", f"rows/{host.host}", text, evidence))
    return found


def _lock_and_row(snapshot: ElectionSnapshot, host: HostView) -> list[Finding]:
    """Check that the holder in the election's row also holds the lock. A holder that has just died is no finding."""
    evidence: Evidence = {
        "host": host.host,
        "holder_id": host.holder_id,
        "lock_pid": host.lock_pid,
        "locked_by": host.locked_by or None,
        "locked_as": host.locked_as or None,
    }
    if host.locked_by and not is_candidate(host.locked_as):
        text = f"on {host.host} the lock is held by {host.locked_as or 'an unnamed session'}, which is not a candidate"
        return [Finding("lock-held-by-stranger", host.host, text, evidence)]
    if not host.holder_id or (host.locked_by and host.locked_by == host.lock_pid):
        return []
    still_claims = any(claim.leads and claim.node_id == host.holder_id for claim in snapshot.claims)
    if host.locked_by or still_claims:
        holds = f"{host.locked_as} does" if host.locked_by else "no session does"
        text = f"on {host.host} leadership_state names {host.holder_id}, which does not hold the lock: {holds}"
        return [Finding("holder-without-lock", f"{host.host}/{host.holder_id}", text, evidence)]
    return []


def _two_primaries(snapshot: ElectionSnapshot) -> list[Finding]:
    primaries = snapshot.primaries
    if len(primaries) < 2:
        return []
    names = ", ".join(host.host for host in primaries)
    evidence: Evidence = {
        host.host: f"accepts writes, timeline {host.timeline}, system {host.system_id}" for host in primaries
    }
    return [Finding("two-primaries", names, f"{names} accept writes independently of each other", evidence)]


def _fork(snapshot: ElectionSnapshot) -> list[Finding]:
    """Find primaries that are not on their cluster's latest timeline, which means that another host was promoted."""
    found = []
    for host in snapshot.primaries:
        for other in snapshot.hosts:
            if other.system_id == host.system_id and other.timeline > host.timeline and not other.problem:
                evidence: Evidence = {host.host: host.timeline, other.host: other.timeline, "system": host.system_id}
                text = f"{host.host} is writable on timeline {host.timeline}, but {other.host} is on {other.timeline}"
                found.append(Finding("timeline-fork", f"{host.host}/{other.host}", text, evidence))
    return found

"""The checks of `plasma doctor`, which find future problems in the data that `doctor_inputs` gathers. No I/O.

`advice` covers what would go wrong if a machine died now. This module covers what will go wrong if nothing is done.
"""

from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from plasmacloud.backup.coverage import DEPENDENCES, Coverage, find_dependent, find_uncovered, name_sources
from plasmacloud.backup.gaps import STORE, Setup, backup_machines
from plasmacloud.backup.jobs.model import REPORTER
from plasmacloud.backup.records import MachineAccess, Report
from plasmacloud.base.units import format_duration, format_size
from plasmacloud.cluster.openings import describe_openings
from plasmacloud.cluster.records import MachineStatus
from plasmacloud.operations.health.advice import Advice
from plasmacloud.operations.health.host_setups import check_hosts
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.storage_records import DiskServer
from plasmacloud.vmc.service.machine_loss import join_names

DAY_S: Final = 86_400.0
CLOCK_S: Final = 3.0
"""The clock offset that is reported. Clocks are read from HTTP Date headers, which have one-second resolution."""
CERTIFICATE_DAYS: Final = 30
"""The remaining validity that is reported. Renewal is due much earlier, with a third of the lifetime left."""
_PUBLIC_CERTIFICATE_DAYS: Final = 14  # ACME clients usually renew 30 days before the end.
AUTHORITY_DAYS: Final = 365
FULL: Final = 0.8
LEAST_FREE: Final = 10 * 2**30
BACKUP_DAYS: Final = 7
RESTARTS: Final = 5


class Space(msgspec.Struct, frozen=True):
    """The database size of a store member. ``quota_bytes`` is 0 if there is no quota."""

    used_bytes: int
    quota_bytes: int


class DoctorInputs(msgspec.Struct, frozen=True, kw_only=True):
    """The inputs of the doctor checks. A field is empty if its source could not be queried.

    ``clocks_s``: how far each machine's clock is ahead of the local one. ``programs``: the release that each store
    member runs.
    """

    now_s: float
    machines: tuple[MachineStatus, ...] = ()
    silent: tuple[str, ...] = ()
    clocks_s: Mapping[str, float] = {}
    programs: Mapping[str, str] = {}
    level_obstacle: str = ""
    space: Mapping[str, Space] = {}
    pools: tuple[DiskServer, ...] = ()
    backups: tuple[Report, ...] = ()
    backup_access: tuple[MachineAccess, ...] = ()
    backup_setup: Setup = Setup()
    image_sources: tuple[str, ...] = ()
    sources: Mapping[str, int] = {}
    coverage: Coverage = Coverage()
    shut_down: bool = False
    hosts_without_kvm: tuple[str, ...] = ()
    inventory: Inventory = Inventory(hosts={}, pools={}, vms={})
    lease_s: int = 0
    with_second_link: tuple[str, ...] = ()
    stops_migrate: bool = False


def run_checks(facts: DoctorInputs) -> list[Advice]:
    """Run all checks, and return their warnings, most urgent first."""
    return [
        *_of_access(facts),
        *_of_backups(facts),
        *_of_backup_access(facts),
        *_of_coverage(facts),
        *_of_backup_setup(facts),
        *_of_space(facts),
        *_of_machines(facts),
        *_of_emulation(facts),
        *check_hosts(facts.inventory, facts.lease_s, facts.with_second_link, stops_migrate=facts.stops_migrate),
        *_of_clocks(facts),
        *_of_authority(facts),
        *_of_certificates(facts),
        *_of_releases(facts),
    ]


def _of_access(facts: DoctorInputs) -> Iterator[Advice]:
    secured = [machine for machine in facts.machines if machine.certificate_until_ns]
    if openings := describe_openings(secured):
        says = f"is open: {'; '.join(openings)}"
        yield Advice(
            subject="the cluster", says=says, command="plasma cluster close", cures=True, runbook="open-cluster"
        )


def _of_backups(facts: DoctorInputs) -> Iterator[Advice]:
    run = "plasma backup run FOLDER --key-file FILE"
    proven_s = max((report.proven_ns for report in facts.backups), default=0) / 1e9
    every_s = min((report.every_s for report in facts.backups if report.every_s), default=0.0)
    allowed_s = 2 * every_s + DAY_S if every_s else BACKUP_DAYS * DAY_S
    if not proven_s:
        tried = "has no backup that was verified by a test restore" if facts.backups else "was never backed up"
        yield Advice(subject="the store", says=tried, command=run, cures=True, runbook="no-store-backup")
    elif facts.now_s - proven_s > allowed_s:
        ago = int((facts.now_s - proven_s) / DAY_S)
        says = f"had its last verified backup {ago} day{'s' if ago != 1 else ''} ago"
        yield Advice(subject="the store", says=says, command=run, cures=True, runbook="no-store-backup")
    for report in facts.backups:
        if report.problem:
            says = f"cannot back up to {report.folder}: {report.problem}"
            job = report.machine.partition(REPORTER)[2]
            command = f"plasma backup job run {job}" if job else f"plasma backup run {report.folder}"
            yield Advice(subject=report.machine, says=says, command=command, runbook="backup-failed")


def _of_backup_access(facts: DoctorInputs) -> Iterator[Advice]:
    roles = {machine.name: {role.name for role in machine.roles} for machine in facts.machines}
    reports = [each for each in facts.backup_access if "backup" in roles.get(each.machine, {"backup"})]
    command = "plasma backup destination list"
    for report in reports:
        for place, problem in report.problems.items():
            if problem:
                has_other = place != report.default_place and any(each.problems.get(place) == "" for each in reports)
                says = f"cannot use the backup destination {place}: {problem}"
                yield Advice(
                    subject=report.machine,
                    says=says,
                    command=command,
                    runbook="backup-destination-unusable",
                    optional=has_other,
                )
    unchecked = [name for name, own in roles.items() if "backup" not in own and own & {"api", "console"}]
    if unchecked and any(each.problems for each in reports):
        says = "may lack the backup mount or key that the API needs: add an empty [backup] table, which checks them"
        yield Advice(
            subject=name_sources(unchecked),
            says=says,
            command=command,
            runbook="backup-destination-unusable",
            optional=True,
        )


def _of_backup_setup(facts: DoctorInputs) -> Iterator[Advice]:
    setup, machines = facts.backup_setup, (f"machines/{name}" for name in backup_machines(facts.machines))
    sources = (STORE, *machines, *facts.image_sources, *facts.sources)
    uncovered = setup.without_job(sources, facts.inventory, facts.coverage.excluded) if setup.destinations else None
    for gap in filter(None, (*setup.gaps(), uncovered)):
        if gap.is_about_key:
            yield Advice(subject=gap.subject, says=gap.says, command=gap.command, runbook="backup-key-is-missing")
        else:
            yield Advice(subject=gap.subject, says=gap.says, command=gap.command, runbook="backups-are-not-scheduled")


def _of_coverage(facts: DoctorInputs) -> Iterator[Advice]:
    if facts.shut_down:
        says = "was shut down, and its VMs have not been started again"
        yield Advice(
            subject="the cluster", says=says, command="plasma cluster start", cures=True, runbook="cluster-shut-down"
        )
    if lost := facts.coverage.lost:
        says = f"has not restored {name_sources(lost)}"
        yield Advice(
            subject="the disaster recovery",
            says=says,
            command="plasma backup restore-all PLACE",
            down=True,
            runbook="restore-unfinished",
        )
    left_out = facts.coverage.excluded.union(lost)
    if uncovered := find_uncovered(facts.sources, facts.backups, left_out, int(facts.now_s * 1e9), grace=True):
        says = f"{'has' if len(uncovered) == 1 else 'have'} no recent backup"
        yield Advice(
            subject=name_sources(uncovered), says=says, command="plasma backup status", runbook="no-recent-backup"
        )
    for state, names in find_dependent(facts.sources, facts.backups, facts.coverage, int(facts.now_s * 1e9)).items():
        subject, (says, command) = f"the backups of {name_sources(names)}", DEPENDENCES[state]
        yield Advice(subject=subject, says=says, command=command, runbook="no-recent-backup")


def _of_space(facts: DoctorInputs) -> Iterator[Advice]:
    for name, space in facts.space.items():
        if space.quota_bytes and space.used_bytes > FULL * space.quota_bytes:
            taken = f"{format_size(space.used_bytes)} of {format_size(space.quota_bytes)}"
            says = f"is filling up ({taken} used): delete keys, or raise --quota-backend-bytes on its members"
            yield Advice(
                subject=f"the store on {name}", says=says, command="plasma chainfire status", runbook="plasmastorefull"
            )
            break  # all members hold the same data
    for server in facts.pools:
        is_unknown = server.stands_in_for or (server.backend and not server.total_bytes)
        if server.free_bytes < LEAST_FREE and not (is_unknown or server.full or server.file_systems):
            says = f"has only {format_size(server.free_bytes)} left for disks of the pool {server.pool}"
            yield Advice(subject=server.name, says=says, command="plasma pool list", runbook="plasmapoolfull")


def _of_machines(facts: DoctorInputs) -> Iterator[Advice]:
    for name in facts.silent:
        says = "belongs to this cluster but is not reporting: check its power and its network"
        yield Advice(subject=name, says=says, command="plasma cluster members", runbook="machine-not-reporting")
    holders = [machine.name for machine in facts.machines if machine.admits]
    if len(holders) == 1 and sum(role.name == "store" for it in facts.machines for role in it.roles) > 2:
        says = "is the only running machine with the CA key, which renews all certificates: copy it from there"
        yield Advice(
            subject=holders[0], says=says, command="plasma cluster store add NAME", runbook="store-member-missing"
        )
    for machine in facts.machines:
        for role in machine.roles:
            if role.restarts >= RESTARTS and not role.is_stable:
                says = f"has restarted its {role.name} role {role.restarts} times: read the log on that machine"
                yield Advice(
                    subject=machine.name, says=says, command="journalctl -u plasma", runbook="plasmarolerestarts"
                )


def _of_emulation(facts: DoctorInputs) -> Iterator[Advice]:
    for name in facts.hosts_without_kvm:
        says = "cannot use KVM, so its guests are emulated and many times slower: enable virtualization in its firmware"
        yield Advice(subject=name, says=says, command=f"plasma host show {name}", runbook="host-without-kvm")


def _of_clocks(facts: DoctorInputs) -> Iterator[Advice]:
    for name, ahead_s in facts.clocks_s.items():
        if abs(ahead_s) >= CLOCK_S:
            off = f"{format_duration(abs(ahead_s))} {'ahead' if ahead_s > 0 else 'behind'}"
            says = f"has a clock that is {off}, which can invalidate tokens and certificates. On that machine, run:"
            yield Advice(subject=name, says=says, command="timedatectl set-ntp true", cures=True, runbook="clock-skew")


def _of_authority(facts: DoctorInputs) -> Iterator[Advice]:
    limit_ns = (facts.now_s + AUTHORITY_DAYS * DAY_S) * 1e9
    if ends := {it.name: it.authority_until_ns for it in facts.machines if 0 < it.authority_until_ns < limit_ns}:
        days = max(0, int((min(ends.values()) / 1e9 - facts.now_s) // DAY_S))
        yield Advice(
            subject=f"the CA certificate on {join_names(sorted(ends))}",
            says=f"expires in {days} days: extend it on one store machine, and copy ca.crt to all machines and clients",
            command="plasma pki extend-ca --dir /etc/plasma/pki",
            runbook="ca-expiring",
        )


def _of_certificates(facts: DoctorInputs) -> Iterator[Advice]:
    for machine in facts.machines:
        if when := _near_expiry(machine.public_until_ns, facts.now_s, _PUBLIC_CERTIFICATE_DAYS):
            says = f"has your certificate {machine.name}.public.crt, which {when}: renew it on that machine"
            command = "plasma pki list --dir /etc/plasma/pki"
            yield Advice(subject=machine.name, says=says, command=command, runbook="certificate-expiring")
        if when := _near_expiry(machine.certificate_until_ns, facts.now_s, CERTIFICATE_DAYS):
            says = f"could not renew its certificate, which {when}: read the log on that machine"
            yield Advice(
                subject=machine.name, says=says, command="journalctl -u plasma", runbook="certificate-expiring"
            )


def _near_expiry(until_ns: int, now_s: float, within_days: int) -> str:
    """Say when a certificate expires, or return "" if it lasts long enough or does not exist."""
    days = int((until_ns / 1e9 - now_s) // DAY_S)
    if not until_ns or days >= within_days:
        return ""
    return f"expires in {days} days" if days >= 0 else "has expired"


def _of_releases(facts: DoctorInputs) -> Iterator[Advice]:
    programs = {(name, program) for name, program in facts.programs.items() if program}
    programs |= {(machine.name, machine.program) for machine in facts.machines}
    newest = max((program for _, program in programs), key=_order, default="")
    behind = sorted({name for name, program in programs if program != newest})
    if behind:
        verb = "runs" if len(behind) == 1 else "run"
        says = f"{verb} an older release than {newest}, which others run: finish the upgrade"
        yield Advice(
            subject=join_names(behind), says=says, command="plasma chainfire members", runbook="upgrade-unfinished"
        )
    elif facts.level_obstacle:
        says = f"is unfinished, because {facts.level_obstacle}"
        yield Advice(subject="The upgrade", says=says, command="plasma cluster level", runbook="upgrade-unfinished")


def _order(program: str) -> tuple[int, ...]:
    """Return a sort key for a release number. Non-numeric parts count as 0."""
    return tuple(int(part) if part.isdecimal() else 0 for part in program.split("."))

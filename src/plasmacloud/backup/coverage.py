"""Which VMs, buckets and metrics tenants have no recent backup. No I/O."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from plasmacloud.backup.records import CONFIRMED_KEYS, EXCLUDED, LOST, Defects, Report
from plasmacloud.base.store_keys import BACKUP_PLACES
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.flaredb.records import HEALTH_TENANT, USAGE_TENANT
from plasmacloud.vmc.model.inventory import Inventory, View
from plasmacloud.vmc.model.origins import RESTORE_PREFIX
from plasmacloud.vmc.model.snapshots import parse_snapshot_image

DAY_S: Final = 86400
_UNSCHEDULED_S: Final = 7 * DAY_S
_FIRST_BACKUP_S: Final = 3600
_NAMED: Final = 5
IN_OWN_STORAGE: Final = "only in this cluster"
NEEDS_MASTER_KEY: Final = "master key unconfirmed"


class Dependence(NamedTuple):
    """Why a backup would be lost together with the cluster. ``says`` completes "the backups of SOURCE"."""

    says: str
    command: str


DEPENDENCES: Final = {
    IN_OWN_STORAGE: Dependence("are only in this cluster's own object storage", "plasma backup destination create"),
    NEEDS_MASTER_KEY: Dependence(
        "need an S3 master key of which no copy outside the cluster is confirmed", "plasma backup confirm-master-key"
    ),
}
"""What a restore depends on, for each state of a source."""


class Coverage(NamedTuple):
    """The sources that have opted out of backups, and those that a disaster recovery has yet to restore."""

    excluded: frozenset[str] = frozenset()
    lost: tuple[str, ...] = ()
    confirmed_keys: frozenset[str] = frozenset()

    @classmethod
    def of(cls, keys: Collection[str]) -> "Coverage":
        """Read it from the keys of the store."""
        return cls(
            frozenset(key.removeprefix(EXCLUDED) for key in keys if key.startswith(EXCLUDED)),
            tuple(sorted(key.removeprefix(LOST) for key in keys if key.startswith(LOST))),
            frozenset(key.removeprefix(CONFIRMED_KEYS) for key in keys if key.startswith(CONFIRMED_KEYS)),
        )


class _Keyed(msgspec.Struct):
    """The part of a `Destination` that names its key. That class would load the S3 client into every command."""

    name: str
    key_check: str = ""


def unconfirmed_keys(view: View) -> tuple[str, ...]:
    """Return the current destinations of whose key no operator has shown a copy."""
    stored = sorted((view[key] for key in view if key.startswith(BACKUP_PLACES)), key=lambda each: each.mod_revision)
    checks = {it.name or "default": it.key_check for each in stored if (it := decode_or_none(each, _Keyed))}
    return tuple(name for name, check in sorted(checks.items()) if check and CONFIRMED_KEYS + check not in view)


def vms_with_disks(inventory: Inventory) -> dict[str, int]:
    """Return the creation time of each VM that has data to back up, because it was started at least once."""
    return {
        vm.name: vm.spec.created_ns
        for vm in inventory.vms.values()
        if vm.spec is not None and not vm.spec.deleted and vm.highest_generation
        if not vm.spec.is_temporary
    }


def unstarted_copies(inventory: Inventory) -> list[str]:
    """Return the clones and restored VMs that have data, but no disk to back up before their first start."""
    return [
        f"vms/{vm.name}"
        for vm in inventory.vms.values()
        if vm.spec is not None and not vm.spec.deleted and not vm.highest_generation
        if parse_snapshot_image(vm.spec.image) or vm.spec.image.startswith(RESTORE_PREFIX)
        if not vm.spec.is_temporary
    ]


def sources_of(inventory: Inventory, buckets: Mapping[str, int], tenants: Iterable[str]) -> dict[str, int]:
    """Return the creation time in nanoseconds (0 if unknown) of each source, by a name such as ``vms/web1``.

    The tenants behind the usage graphs and alerts are no sources: the platform creates them, and their samples expire.
    """
    return {
        **{f"vms/{name}": created_ns for name, created_ns in sorted(vms_with_disks(inventory).items())},
        **{f"buckets/{name}": created_ns for name, created_ns in sorted(buckets.items())},
        **{f"metrics/{name}": 0 for name in sorted(tenants) if name not in (HEALTH_TENANT, USAGE_TENANT)},
    }


def allowed_age_s(reports: Iterable[Report]) -> float:
    """Return the age up to which a backup counts as recent."""
    every_s = min((report.every_s for report in reports if report.every_s), default=0.0)
    return 2 * every_s + DAY_S if every_s else _UNSCHEDULED_S


def last_verified_ns(source: str, created_ns: int, reports: Iterable[Report]) -> int:
    """Return when the newest verified backup was taken, or 0. One of an earlier source of this name does not count."""
    newest_ns = max((report.others.get(source, 0) if source else report.proven_ns for report in reports), default=0)
    return newest_ns if newest_ns >= created_ns else 0


def defects_of(source: str, reports: Iterable[Report]) -> Defects:
    """Return the defects of a source's backups at all destinations."""
    reported = [report.defects[source] for report in reports if source in report.defects]
    return Defects(
        damaged={name: problem for each in reported for name, problem in each.damaged.items()},
        damaged_ns=max((each.damaged_ns for each in reported), default=0),
        skipped=max((each.skipped for each in reported), default=0),
        excluded=tuple(sorted({disk for each in reported for disk in each.excluded})),
        warning=next((each.warning for each in reported if each.warning), ""),
        error=next((each.error for each in reported if each.error), ""),
    )


def find_uncovered(
    sources: Mapping[str, int],
    reports: Sequence[Report],
    excluded: Collection[str],
    now_ns: int,
    *,
    grace: bool = False,
) -> list[str]:
    """Return the sources that have no recent verified backup and have not opted out.

    With ``grace``, a new source is left out for an hour if a schedule is going to back it up.
    """
    new_since_ns = now_ns - _FIRST_BACKUP_S * 10**9 if grace and any(each.automatic for each in reports) else None
    return [
        source
        for source, created_ns in sources.items()
        if source not in excluded and (new_since_ns is None or created_ns < new_since_ns)
        if not (verified_ns := last_verified_ns(source, created_ns, reports))
        or now_ns - verified_ns > allowed_age_s(_covering(source, reports)) * 10**9
    ]


def find_dependent(
    sources: Mapping[str, int], reports: Sequence[Report], coverage: Coverage, now_ns: int
) -> dict[str, list[str]]:
    """Return the sources whose recent backups would all be lost with the cluster, by their state in `DEPENDENCES`."""
    flawed: dict[str, dict[str, str]] = {}
    for report in reports:
        for source, defects in report.defects.items():
            if defects.in_own_storage or not coverage.confirmed_keys.issuperset(defects.master_keys):
                state = IN_OWN_STORAGE if defects.in_own_storage else NEEDS_MASTER_KEY
                flawed.setdefault(source, {})[report.folder] = state
    dependent: dict[str, list[str]] = {}
    for source in sorted((flawed.keys() & sources.keys()) - coverage.excluded.union(coverage.lost)):
        one, elsewhere = {source: sources[source]}, [each for each in reports if each.folder not in flawed[source]]
        if find_uncovered(one, elsewhere, (), now_ns) and not find_uncovered(one, reports, (), now_ns):
            dependent.setdefault(min(flawed[source].values()), []).append(source)
    return dependent


def _covering(source: str, reports: Sequence[Report]) -> Sequence[Report]:
    """Return the schedules that include a source, or else all. A monthly job's VMs are not late after two days."""
    return [each for each in reports if each.every_s and source in each.others] or reports


def name_sources(sources: Sequence[str]) -> str:
    """List sources for a message, abbreviating a long list."""
    return ", ".join(sources[:_NAMED]) + (f" and {len(sources) - _NAMED} more" if len(sources) > _NAMED else "")


def describe_gaps(
    inventory: Inventory, tenants: Iterable[str], reports: Sequence[Report], coverage: Coverage, now_ns: int
) -> str:
    """Return what status says about the sources that backups do not cover, or an empty string."""
    buckets = {name: created_ns for report in reports for name, created_ns in report.buckets.items()}
    left_out = coverage.excluded.union(coverage.lost)
    current = sources_of(inventory, buckets, tenants)
    uncovered = find_uncovered(current, reports, left_out, now_ns)
    unstarted = [source for source in unstarted_copies(inventory) if source not in left_out]
    gaps = (
        ("no recent backup of", uncovered),
        ("not backed up until started:", unstarted),
        ("not restored yet:", coverage.lost),
        *((f"{state}:", names) for state, names in find_dependent(current, reports, coverage, now_ns).items()),
    )
    return "; ".join(f"{what} {name_sources(sources)}" for what, sources in gaps if sources)

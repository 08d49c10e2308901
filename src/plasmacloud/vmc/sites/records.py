"""The records of a pair of sites. The role of each VM is in its spec."""

from collections.abc import Iterable, Mapping
from typing import Annotated, Final, Literal, Self, TypeVar

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.base.units import format_duration
from plasmacloud.client.types import KeyValue
from plasmacloud.vmc.model import site_roles
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.records import Phase, VmSpec
from plasmacloud.vmc.model.site_roles import TOMBSTONES, Role, SiteLink

PREFIX: Final = site_roles.SITES
SETTINGS: Final = PREFIX + "settings"
"""The coordinator runs only while this key exists."""
OBSERVATIONS: Final = site_roles.OBSERVATIONS
_PRIVATE: Final = store_keys.VMC + "site-secrets/v1/"
PEER: Final = _PRIVATE + "peer"
INVITATION: Final = _PRIVATE + "invitation"
COORDINATOR: Final = _PRIVATE + "coordinator"
RECEIVED_RULES: Final = _PRIVATE + "group-rules/"
"""By security group: the rules that it last got from the other site. See `security_groups`."""
REHEARSAL: Final = _PRIVATE + "rehearsal"
"""A rehearsal creates copies only while this key is unchanged, so that none appears after its cleanup."""

Provisions = dict[str, tuple[str, ...]]
"""What a site provides to its replicated VMs and does not replicate, by a VM's UUID or by its project."""

T = TypeVar("T")


class SiteError(PlasmaError):
    """A request about the second site was refused, or replication was interrupted."""

    exit_code = ExitCode.NOT_EXECUTED


class SiteSettings(msgspec.Struct, frozen=True, kw_only=True):
    """What this site replicates, and how it stores the other site's VMs."""

    paired: bool = False
    tags: tuple[str, ...] = ()  # VMs with any of these tags are added automatically
    projects: tuple[str, ...] = ()  # and so are those of these projects
    networks: dict[str, str] = {}  # by the other site's name: the name here
    pools: dict[str, str] = {}
    bandwidth: Annotated[int, msgspec.Meta(ge=0)] = 0  # bytes per second; the lower limit of the two sites applies
    lag_target_s: Annotated[float, msgspec.Meta(ge=1, le=10**7)] = 30.0
    shares_settings: bool = False  # the sites exchange rules and `Provisions`; a pairing of release 0.5.0 does not
    adopted_ns: dict[str, int] = {}  # by rule that came with a takeover: it selects only the VMs created since

    @property
    def rules(self) -> tuple[str, ...]:
        return _rules(self.tags, self.projects)

    def selects(self, spec: VmSpec) -> bool:
        matching = set(self.rules).intersection(_rules(spec.tags, [spec.project]))
        is_selected = any(spec.created_ns >= self.adopted_ns.get(rule, 0) for rule in matching)
        return is_selected and not spec.is_temporary and not spec.deleted

    def with_rules(self, since_ns: Mapping[str, int | None]) -> "SiteSettings":
        """Return the settings with rules that select the VMs created since these times. None removes a rule."""
        merged = {**{rule: self.adopted_ns.get(rule, 0) for rule in self.rules}, **since_ns}
        kept = [rule.partition(":") for rule in sorted(merged) if merged[rule] is not None]
        tags, projects = (tuple(name for kind, _, name in kept if kind == wanted) for wanted in ("tag", "project"))
        adopted_ns = {rule: at_ns for rule, at_ns in merged.items() if at_ns}
        return msgspec.structs.replace(self, tags=tags, projects=projects, adopted_ns=adopted_ns)

    def adopting(self, rules: Iterable[str], spec: VmSpec, now_ns: int) -> "SiteSettings":
        """Add those of the other site's rules that select a VM which this site takes over."""
        new = set(_rules(spec.tags, [spec.project])).intersection(rules).difference(self.rules)
        return self.with_rules(dict.fromkeys(sorted(new), now_ns)) if new and self.paired else self


def _rules(tags: Iterable[str], projects: Iterable[str]) -> tuple[str, ...]:
    return (*(f"tag:{tag}" for tag in tags), *(f"project:{project}" for project in projects))


class SiteSelection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The VMs that have any of these names, tags or projects. ``all`` selects every VM that a request applies to."""

    vms: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()
    projects: tuple[str, ...] = ()
    all: bool = False

    @property
    def rules(self) -> tuple[str, ...]:
        return _rules(self.tags, self.projects)

    def selects(self, spec: VmSpec) -> bool:
        return self.all or spec.name in self.vms or SiteSettings(tags=self.tags, projects=self.projects).selects(spec)


class StandbyProgress(msgspec.Struct, kw_only=True, omit_defaults=True):
    """What a follower has achieved for the standby with this ``term``."""

    term: str = ""
    data_ns: int = 0  # when this site asked for the last committed round; 0 before the first
    activity: str = ""  # a first copy, a catch-up or a comparison, with its progress
    received_bytes: int = 0
    drained: str = ""  # `Round.drained` of the last committed round
    compared: dict[str, int] = {}  # by `SiteLink.comparison`: the bytes that differed
    problem: str = ""  # why no data arrives, or a promotion fails
    unfit: str = ""  # why the source's definition cannot be applied here
    last_rollback: str | None = None  # the standby's own `VmSpec.last_rollback` when its disk was last asked

    def describes(self, standby: VmSpec) -> bool:
        """Return whether the standby's disk is still the one that was asked, and not a promoted, older replica."""
        return self.last_rollback in (None, standby.last_rollback)

    def as_valid_for(self, standby: VmSpec) -> "StandbyProgress":
        """Return the progress without the claims that the promotion of an outdated replica has voided."""
        if self.describes(standby):
            return self
        problem = "an outdated replica of the standby was promoted, so the age of its data is unknown"
        return msgspec.structs.replace(self, data_ns=0, drained="", problem=problem)


class ReportedVm(msgspec.Struct, frozen=True):
    name: str
    link: SiteLink
    is_running: bool = False


class Replicated(msgspec.Struct, frozen=True, kw_only=True):
    """One replicated thing. ``lag_s`` is how much of its history the loss of its primary site would cost, if known."""

    kind: Literal["vm", "bucket", "metrics"]
    name: str
    role: str
    other_role: str = ""
    lag_s: float | None = None
    activity: str = ""
    problem: str = ""
    is_urgent: bool = False  # two sites may be writing, or the VM runs at neither
    is_transitional: bool = False  # every change of roles has this problem for a while
    is_running: bool = False  # at its primary site
    should_run: bool = False
    was_powered_off: bool = False  # its last guest at this site did not shut down by itself
    cannot_run: str = ""  # why the standby could not start now
    received_bytes: int = 0
    differing_bytes: int | None = None  # the result of the last comparison that was requested at this site
    lacks: tuple[str, ...] = ()  # what the VM has at its primary site, and would not have at the other
    start_order: int = 0  # in the plan of a takeover: its place among the starts, from 1
    after: tuple[str, ...] = ()  # in that plan: the VMs that it depends on

    @property
    def obstacle(self) -> str:
        """The problem, unless it follows every change of roles: no acknowledgement, or no first round yet."""
        return "" if self.is_transitional else self.problem

    @property
    def lag_text(self) -> str:
        return "unknown" if self.lag_s is None else format_duration(self.lag_s, decimals=1)

    @property
    def state_text(self) -> str:
        if self.role == Role.RETIRED and not self.problem:
            return "source deleted"
        return self.activity or ("problem" if self.problem else "waiting" if self.lag_s is None else "ok")


class SiteProgress(msgspec.Struct, frozen=True, kw_only=True):
    """A coordinator's state at ``at_ns`` of its own clock. The dictionaries are keyed by the VMs' UUIDs."""

    at_ns: int = 0
    standbys: dict[str, StandbyProgress] = {}
    cannot_run: dict[str, str] = {}
    unavailable: tuple[str, ...] = ()  # the standbys without a working replica
    services: tuple[Replicated, ...] = ()
    provisions: Provisions = {}


class SiteReport(msgspec.Struct, frozen=True, kw_only=True):
    """What a site tells the other. ``vms`` is read for each request, and ``now_ns`` is the time of that."""

    now_ns: int = 0
    vms: dict[str, ReportedVm] = {}
    progress: SiteProgress = SiteProgress()
    bandwidth: int = 0
    urls: tuple[str, ...] = ()
    former: dict[str, ReportedVm] = {}  # without names: the VMs with a role of `FORMER`
    rules: tuple[str, ...] = ()
    follows_names: bool = True  # Only release 0.7.0 reads this.

    def vm(self, uuid: str) -> ReportedVm | None:
        return self.vms.get(uuid) or self.former.get(uuid)

    def link(self, uuid: str) -> SiteLink | None:
        return vm.link if (vm := self.vm(uuid)) else None


class Observations(msgspec.Struct, frozen=True, kw_only=True):
    """The coordinator's record: its own progress, and the other site's last report, which arrived at ``heard_ns``."""

    progress: SiteProgress = SiteProgress()
    peer: SiteReport = SiteReport()
    heard_ns: int = 0
    peer_problem: str = ""


class SiteState(msgspec.Struct, frozen=True):
    """The records below `PREFIX`."""

    settings: SiteSettings = SiteSettings()
    observed: Observations = Observations()

    @classmethod
    def of(cls, view: Mapping[str, KeyValue]) -> Self:
        settings, observed = decode(view.get(SETTINGS), SiteSettings), decode(view.get(OBSERVATIONS), Observations)
        return cls(settings or SiteSettings(), observed or Observations())


def decode(stored: KeyValue | None, kind: type[T]) -> T | None:
    return decode_or_none(stored, kind)


def linked_vms(inventory: Inventory, *, rehearsals: bool = False) -> list[tuple[VmSpec, SiteLink]]:
    """Return the replicated VMs with their links, or else the copies of a rehearsal."""
    specs = (vm.spec for vm in inventory.vms.values() if vm.spec is not None and not vm.spec.deleted)
    return [(spec, spec.site) for spec in specs if spec.site and (spec.site.role is Role.REHEARSAL) == rehearsals]


def detached_vms(inventory: Inventory) -> list[tuple[VmSpec, SiteLink]]:
    specs = (vm.spec for vm in inventory.vms.values() if vm.spec is not None and not vm.spec.deleted)
    return [(spec, spec.former_site) for spec in specs if spec.former_site and not (spec.site or spec.staging)]


def tombstones_in(view: Mapping[str, KeyValue]) -> dict[str, SiteLink]:
    keys = (key for key in view if key.startswith(TOMBSTONES))
    return {key.removeprefix(TOMBSTONES): link for key in keys if (link := decode(view[key], SiteLink))}


def is_up(vm: Vm) -> bool:
    """Return whether a VM has a guest. The last report of a VM that waits after a power cut still says so."""
    return vm.matches_spec and vm.owner is not None and vm.owner.phase in (Phase.RUNNING, Phase.MIGRATING)


def live_hosts(inventory: Inventory) -> tuple[str, ...]:
    """Return the value of `SiteLink.hosts` that allows every live host."""
    return tuple(sorted(host.lease.incarnation for host in inventory.hosts.values() if host.lease is not None))


def refusal_of_pool(inventory: Inventory, vm: str, pool: str) -> str:
    """Return why a VM in this pool cannot be replicated, or an empty string."""
    places = inventory.replicas
    is_external = any(each.pool == pool and each.backend for each in places.servers.values())
    if is_external or any(each.pool == pool and each.backend for each in places.copies.values()):
        return f"{vm} cannot be replicated in the Ceph pool {pool!r}; mirror that pool with rbd-mirror"
    return ""

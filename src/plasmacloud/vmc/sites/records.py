"""The records of a pair of sites. The role of each VM is in its spec."""

from collections.abc import Mapping
from typing import Annotated, Final, Literal, Self, TypeVar

import msgspec

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.units import format_duration
from plasmacloud.client.types import KeyValue
from plasmacloud.vmc.model import site_roles
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.records import Phase, VmSpec
from plasmacloud.vmc.model.site_roles import Role, SiteLink

PREFIX: Final = site_roles.SITES
SETTINGS: Final = PREFIX + "settings"
"""The coordinator runs only while this key exists."""
OBSERVATIONS: Final = site_roles.OBSERVATIONS
_PRIVATE: Final = "/plasmacloud/vmc/site-secrets/v1/"
PEER: Final = _PRIVATE + "peer"
INVITATION: Final = _PRIVATE + "invitation"
COORDINATOR: Final = _PRIVATE + "coordinator"
REHEARSAL: Final = _PRIVATE + "rehearsal"
"""A rehearsal creates copies only while this key is unchanged, so that none appears after its cleanup."""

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

    def selects(self, spec: VmSpec) -> bool:
        is_selected = spec.project in self.projects or not set(self.tags).isdisjoint(spec.tags)
        return is_selected and not spec.staging and not spec.deleted


class SiteSelection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The VMs that have any of these names, tags or projects. ``all`` selects every VM that a request applies to."""

    vms: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()
    projects: tuple[str, ...] = ()
    all: bool = False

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
    is_running: bool = False  # at its primary site
    should_run: bool = False
    was_powered_off: bool = False  # its last guest at this site did not shut down by itself
    cannot_run: str = ""  # why the standby could not start now
    received_bytes: int = 0
    differing_bytes: int | None = None  # the result of the last comparison that was requested at this site

    @property
    def lag_text(self) -> str:
        return "unknown" if self.lag_s is None else format_lag(self.lag_s)

    @property
    def state_text(self) -> str:
        return self.activity or ("problem" if self.problem else "waiting" if self.lag_s is None else "ok")


class SiteProgress(msgspec.Struct, frozen=True, kw_only=True):
    """A coordinator's state at ``at_ns`` of its own clock. The dictionaries are keyed by the VMs' UUIDs."""

    at_ns: int = 0
    standbys: dict[str, StandbyProgress] = {}
    cannot_run: dict[str, str] = {}
    services: tuple[Replicated, ...] = ()


class SiteReport(msgspec.Struct, frozen=True, kw_only=True):
    """What a site tells the other. ``vms`` is read for each request, and ``now_ns`` is the time of that."""

    now_ns: int = 0
    vms: dict[str, ReportedVm] = {}
    progress: SiteProgress = SiteProgress()
    bandwidth: int = 0
    urls: tuple[str, ...] = ()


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


def format_lag(lag_s: float) -> str:
    return f"{lag_s:.1f}s" if lag_s < 60 else format_duration(round(lag_s))


def decode(stored: KeyValue | None, kind: type[T]) -> T | None:
    try:
        return None if stored is None else msgspec.json.decode(stored.value, type=kind)
    except msgspec.MsgspecError:
        return None


def linked_vms(inventory: Inventory, *, rehearsals: bool = False) -> list[tuple[VmSpec, SiteLink]]:
    """Return the replicated VMs with their links, or else the copies of a rehearsal."""
    specs = (vm.spec for vm in inventory.vms.values() if vm.spec is not None and not vm.spec.deleted)
    return [(spec, spec.site) for spec in specs if spec.site and (spec.site.role is Role.REHEARSAL) == rehearsals]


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

"""The status report that `plasma status -o json` prints and ``/v1/status`` returns."""

from collections.abc import Mapping
from datetime import UTC, datetime

import msgspec

from plasmacloud.control.conditions import Condition
from plasmacloud.operations.health.advice import Advice
from plasmacloud.operations.health.causes import RootCause
from plasmacloud.operations.health.outages import Outage
from plasmacloud.operations.health.overview import MachineLine, Overview
from plasmacloud.operations.health.verdict import VMS_UNKNOWN, Figure, Level, is_down_or_restarting
from plasmacloud.operations.health.zones import ZoneOutlook
from plasmacloud.vmc.model.incidents import Incident
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.service.machine_loss import Risk
from plasmacloud.vmc.service.protection import Protection
from plasmacloud.vmc.service.restart_outlook import RestartOutlook
from plasmacloud.vmc.service.store_health import StoreHealth
from plasmacloud.vmc.service.vm_state import reason_of, state_of

_INCIDENTS = 10


class HostVerdict(msgspec.Struct, frozen=True, kw_only=True):
    """Whether the cluster can lose a host. ``may_die`` is null if the host is not alive."""

    name: str
    state: str
    may_die: bool | None
    why: str
    restart: RestartOutlook | None = None


class StatusReport(msgspec.Struct, frozen=True, kw_only=True):
    """Whether any one machine may fail, and what to do if not.

    For a caller who sees only some VMs, the report covers those VMs and omits the machines.
    ``zones`` says the same about each whole zone, and has no effect on ``may_die``.
    ``causes`` has the fault of each faulty machine, the most fundamental first. Without a quorum, ``machines`` has what
    the machines say themselves, ``vms_up`` counts the guests that they see running, and ``vms_unknown`` those unseen.
    ``incidents`` are the latest losses of hosts, newest first.
    """

    time: str
    may_die: bool
    sentence: str
    level: Level
    vms_up: int
    vms_wanted: int
    figures: tuple[Figure, ...] = ()
    last_tried: dict[str, str] = {}
    must_not_die: tuple[Risk, ...] = ()
    advice: tuple[Advice, ...] = ()
    hosts: tuple[HostVerdict, ...] = ()
    store: StoreHealth | None = None
    zones: tuple[ZoneOutlook, ...] = ()
    conditions: tuple[Condition, ...] = ()
    causes: tuple[RootCause, ...] = ()
    vms_unknown: int = 0
    machines: tuple[MachineLine, ...] = ()
    outages: tuple[Outage, ...] = ()
    incidents: tuple[Incident, ...] = ()


def cluster_report(now: Overview) -> StatusReport:
    """Return the report on the whole cluster."""
    verdict = now.verdict
    return StatusReport(
        time=_moment(now.now_ns),
        may_die=verdict.may_die,
        sentence=verdict.sentence(now.now_ns),
        level=verdict.level,
        vms_up=verdict.up,
        vms_wanted=verdict.wanted,
        figures=tuple(verdict.figures),
        last_tried=now.last_tried,
        must_not_die=now.dangers,
        advice=now.advice,
        hosts=tuple(
            HostVerdict(
                name=line.status.name,
                state=line.status.state,
                may_die=line.may_die,
                why=line.says,
                restart=line.restart,
            )
            for line in now.hosts
        ),
        store=now.store,
        zones=now.zones,
        conditions=now.conditions,
        outages=now.outages,
        incidents=now.incidents[:_INCIDENTS],
        causes=now.causes,
        vms_unknown=verdict.unknown,
        machines=now.machines,
    )


def project_report(
    inventory: Inventory, protections: Mapping[str, Protection], now_ns: int, has_quorum: bool = True
) -> StatusReport:
    """Return the report on the VMs in ``inventory``. ``protections`` must have been computed from all VMs."""
    wanted = {name: vm for name, vm in inventory.vms.items() if name in protections}
    if not has_quorum:
        return StatusReport(
            time=_moment(now_ns),
            may_die=False,
            sentence=f"{VMS_UNKNOWN}: the store has no quorum",
            level=Level.FAIL,
            vms_up=0,
            vms_wanted=len(wanted),
            vms_unknown=len(wanted),
            advice=(),
        )
    down = [name for name, vm in wanted.items() if is_down_or_restarting(vm, inventory)]
    exposed = [name for name in wanted if name not in down and not protections[name].protected]

    def advice(name: str) -> Advice:
        vm = wanted[name]
        state = ": ".join(filter(None, (state_of(vm, inventory), reason_of(vm, inventory))))
        says = f"is {state}" if name in down else f"is not protected: {protections[name].why}"
        return Advice(subject=name, says=says, command=f"plasma vm show {name}", down=name in down)

    up = len(wanted) - len(down)
    outlook = f"{len(exposed)} would not survive" if exposed else f"{'it' if up == 1 else 'all'} would survive"
    sentence = f"Your VMs: {up} of {len(wanted)} running"
    return StatusReport(
        time=_moment(now_ns),
        may_die=not down and not exposed,
        sentence=(sentence + f"; {outlook} the loss of any one host" * bool(up))
        if wanted
        else "You have no running VMs",
        level=Level.FAIL if down else Level.WARN if exposed else Level.PASS,
        vms_up=up,
        vms_wanted=len(wanted),
        advice=tuple(map(advice, (*down, *exposed))),
    )


def _moment(now_ns: int) -> str:
    return datetime.fromtimestamp(now_ns / 1e9, UTC).isoformat()

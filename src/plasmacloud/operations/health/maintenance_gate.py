"""Decides whether the cluster's health permits an upgrade, a drill or an acceptance test. It does no I/O.

The verdict covers every VM, so any project can spoil it. Maintenance obeys only the part that is about machines. It
still spares a machine on which a VM depends by its owner's choice, but that VM does not hold up the other machines.
"""

from typing import Final

from plasmacloud.control.conditions import Condition
from plasmacloud.operations.health.conditions import VM_DEVICE
from plasmacloud.operations.health.incidents import find_incidents
from plasmacloud.operations.health.risks import find_risks
from plasmacloud.operations.health.sites import SITE
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.operations.health.verdict import judge
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.lifecycle import Cause
from plasmacloud.vmc.model.records import Phase, VmSpec
from plasmacloud.vmc.service.machine_loss import Kind, Risk

_WITHOUT_GUEST: Final = (Phase.WAITING, Phase.FENCING, Phase.STARTING, Phase.FAILED)
_OWN_CAUSES: Final = {
    each.value for each in (Cause.LAUNCHED, Cause.STARTED, Cause.RESTARTED, Cause.ENDED, Cause.NOT_STARTED)
}


def why_not_now(snapshot: Snapshot, machine: str) -> str:
    """Return why the cluster's health does not allow taking this machine down, or ""."""
    excused = {name for name, vm in snapshot.inventory.vms.items() if _is_down_by_itself(vm)}
    risks = binding_risks(snapshot, machine)
    verdict = judge(snapshot, risks, find_incidents(snapshot), {}, excused=excused, counts=_is_about_a_machine)
    return "" if verdict.may_die else verdict.sentence(snapshot.now_ns)


def binding_risks(snapshot: Snapshot, machine: str) -> list[Risk]:
    """Return the risks of this machine, and those of other machines that the VMs' owners have not chosen."""

    def is_chosen(risk: Risk) -> bool:
        specs = [snapshot.inventory.vms[name].spec for name in risk.vms]
        return bool(specs) and all(spec is not None and _accepts(spec, risk.kind) for spec in specs)

    return [risk for risk in find_risks(snapshot) if risk.machine == machine or not is_chosen(risk)]


def _accepts(spec: VmSpec, kind: Kind) -> bool:
    return spec.replicas == 1 if kind is Kind.DISKS else kind is Kind.HOST and bool(spec.hosts or spec.host_devices)


def _is_down_by_itself(vm: Vm) -> bool:
    """Return whether a VM crashes or cannot start, without the failure or maintenance of a host having stopped it."""
    return vm.owner is not None and vm.owner.phase in _WITHOUT_GUEST and vm.owner.cause in _OWN_CAUSES


def _is_about_a_machine(condition: Condition) -> bool:
    return condition.down or condition.kind not in (VM_DEVICE, SITE)

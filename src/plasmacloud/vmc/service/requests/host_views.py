"""Reduces findings about hosts to what a user may see.

The findings are computed from all VMs first, so that capacity and failover results stay true for a user who sees only
some of them.
"""

from typing import Final, TypeVar

from msgspec.structs import replace

from plasmacloud.identity.actor import Actor
from plasmacloud.vmc.service.host_details import HostDetails
from plasmacloud.vmc.service.host_status import HostStatus
from plasmacloud.vmc.service.machine_loss import Kind, Risk, join_names
from plasmacloud.vmc.service.visibility import sees_cluster, sees_vm
from plasmacloud.vmc.service.what_if import Outlook

_Host = TypeVar("_Host", bound=HostStatus)
_RISKS: Final = {
    Kind.DISKS: "some disks have no usable copy on another machine",
    Kind.IMAGES: "it has the only copy of some images",
    Kind.HOST: "some VMs would not fit on another host",
}
"""The descriptions that replace those that name VMs or images."""


def visible_host(host: _Host, actor: Actor) -> _Host:
    """Return a host without the names of the VMs that the actor may not see."""
    host = replace(host, vms=[vm for vm in host.vms if sees_vm(actor, vm)])
    if isinstance(host, HostDetails):
        return replace(host, if_it_died=[vm for vm in host.if_it_died if sees_vm(actor, vm.name)])
    return host


def visible_outlook(outlook: Outlook, actor: Actor) -> Outlook:
    """Return the result of a failure simulation without the names of VMs and images that the actor may not see."""
    hosts = [
        replace(
            host,
            vms=[vm for vm in host.vms if sees_vm(actor, vm.name)],
            risks=[_visible_risk(risk, actor) for risk in host.risks],
        )
        for host in outlook.hosts
    ]
    others = [_visible_risk(risk, actor) for risk in outlook.others]
    return replace(
        outlook, hosts=hosts, others=others, double_loss=outlook.double_loss if sees_cluster(actor) else None
    )


def _visible_risk(risk: Risk, actor: Actor) -> Risk:
    own = tuple(vm for vm in risk.vms if sees_vm(actor, vm))
    sees_images = all(actor.may("image.read", name) for name in risk.images)
    if own == risk.vms and (own or sees_cluster(actor)) and sees_images:
        return risk
    why = _RISKS[risk.kind] + (f", including {join_names(own)}" if own else "") if risk.kind in _RISKS else risk.why
    return replace(risk, vms=own, images=(), why=why)

"""Request and response bodies of the HTTP API. Their docstrings appear in the OpenAPI document."""

from typing import Annotated

import msgspec
from litestar.params import QueryParameter
from msgspec import Meta

from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.network_names import ip_address
from plasmacloud.vmc.model.records import HAS_GUEST
from plasmacloud.vmc.model.running_settings import running_spec
from plasmacloud.vmc.model.spec import WantedVm
from plasmacloud.vmc.service.pending_settings import PendingSetting, needs_restart, pending_settings
from plasmacloud.vmc.service.protection import Protections
from plasmacloud.vmc.service.vm_state import health_of, reason_of, state_of, was_powered_off

ProjectFilter = Annotated[
    str, QueryParameter(name="project", description="Only this project. Default: all that you may see.")
]
Operator = Annotated[str, Meta(description="Who confirms it. Default: the client certificate's name.")]


class VmStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The observed state of a VM.

    ``state``: as in `plasma vm list`. ``reason``: what the VM is waiting for. ``console``, ``screen``: WebSocket URLs.
    ``address``: the IP address that the guest gets by DHCP on a VM network.

    ``protected``: whether the VM would restart elsewhere if its host died now; null if it is not meant to run.
    ``unprotected_why``: why it would not. ``stayed``: why its last migration did not happen.

    ``health``: starting, healthy or unhealthy; null without a health check or a guest agent. ``guest_addresses``: as
    the guest agent reports them. ``pending``: the settings that the guest gets only at its next start, with the values
    that it has until then. ``needs_restart``: their keys, with ``size`` for the vCPUs and the memory.
    ``powered_off``: the guest did not shut down for its last stop or restart, so its host cut the power.
    """

    state: str
    reason: str
    host: str | None
    generation: int
    failures: int
    protected: bool | None
    unprotected_why: str | None
    console: str | None
    screen: str | None
    address: str | None
    stayed: str | None
    health: str | None
    guest_agent: bool
    guest_addresses: tuple[str, ...]
    needs_restart: list[str]
    powered_off: bool
    pending: tuple[PendingSetting, ...] = ()


class VmAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """A VM with its specification and status.

    ``spec`` omits cloud-init data, which may contain secrets, and is null if the record cannot be read. ``uuid``
    distinguishes this VM from others that had or will have the same name.
    """

    name: str
    uuid: str | None
    spec: WantedVm | None
    has_cloud_init: bool
    status: VmStatus


class CloneAnswer(VmAnswer, frozen=True, kw_only=True):
    """A new clone. The ``warnings`` name the ranges that it lacks, because they were bad in the original."""

    warnings: list[str]


class CdRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to put an ISO image of the VM's pool into its CD drive."""

    image: Annotated[str, Meta(min_length=1)]


class NicPatch(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The state of a NIC's link."""

    connected: bool


class DrainAnswer(msgspec.Struct, frozen=True, omit_defaults=True):
    """Whether the host is marked as drained now, and whether it was before the call."""

    drained: bool
    was_drained: bool
    remarks: list[str] = []


class DeathRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A confirmation that a host is dead. The reason and the operator are recorded."""

    reason: str
    operator: Operator = ""


def vm_answer(vm: Vm, protections: Protections) -> VmAnswer:
    inventory, protection = protections.inventory, protections.of(vm)
    spec, owner = vm.spec, vm.owner
    host = inventory.hosts.get(owner.host) if owner is not None else None
    record = host.record if host is not None else None
    scheme, console = ("wss" if record.tls else "ws", record.console) if record is not None else ("", "")
    has_it = owner is not None and owner.phase in HAS_GUEST
    return VmAnswer(
        name=vm.name,
        uuid=spec.uuid if spec is not None else None,
        has_cloud_init=spec is not None and bool(spec.cloud_init),
        spec=WantedVm.of(spec) if spec is not None else None,
        status=VmStatus(
            state=state_of(vm, inventory),
            reason=reason_of(vm, inventory),
            host=owner.host or None if owner is not None else None,
            generation=owner.generation if owner is not None else 0,
            failures=owner.failures if owner is not None else 0,
            protected=protection.protected if protection is not None else None,
            unprotected_why=protection.why or None if protection is not None else None,
            console=f"{scheme}://{console}/v1/vms/{vm.name}/console" if console and has_it else None,
            screen=f"{scheme}://{console}/v1/vms/{vm.name}/screen" if console and has_it and vm.has_screen else None,
            address=ip_address(running) or None if (running := running_spec(vm)) else None,
            stayed=owner.stayed or None if owner is not None else None,
            health=health_of(vm, inventory) or None,
            guest_agent=vm.guest.agent,
            guest_addresses=vm.guest.addresses,
            needs_restart=needs_restart(vm),
            pending=tuple(pending_settings(vm)),
            powered_off=was_powered_off(vm),
        ),
    )

"""Starts, stops, pauses and migrates VMs."""

import time
from typing import TYPE_CHECKING

import msgspec

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import Txn
from plasmacloud.common.tasks.changes import note_change
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.hardware import has_hot_plug
from plasmacloud.vmc.model.records import (
    MAX_SHUTDOWN_TIMEOUT_S,
    Owner,
    Phase,
    Report,
    ResetRequest,
    RunState,
    VmSpec,
    next_serial,
)
from plasmacloud.vmc.model.site_roles import Role
from plasmacloud.vmc.service.vms.checks import check_pool_supports
from plasmacloud.vmc.service.vms.errors import VmError, VmStopped, no_such_host
from plasmacloud.vmc.service.vms.reads import read_inventory
from plasmacloud.vmc.service.vms.writes import update_spec, write_spec
from plasmacloud.vmc.tasks.goals import record_vm_request

if TYPE_CHECKING:
    from plasmacloud.client import Client


async def start(client: "Client", name: str) -> VmSpec:
    """Start a VM, resume it if it is paused, or withdraw a stop that has failed. Raises `VmError`."""

    was_running = False

    def started(spec: VmSpec, owner: Owner | None) -> VmSpec:
        nonlocal was_running
        was_running = spec.running and not spec.paused and owner is not None and owner.phase is Phase.RUNNING
        return msgspec.structs.replace(
            spec, running=True, force=False, power_off_late=False, paused=False, starts=spec.starts + 1
        )

    written = await update_spec(client, name, started)
    if was_running:
        return _noted("start", written, "it was already running, so nothing changed")
    return await record_vm_request(client, "start", written, "start requested")


async def pause(client: "Client", name: str, *, paused: bool = True) -> VmSpec:
    """Pause a VM until it is resumed, started or restarted. With ``paused=False``, resume it. Raises `VmError`."""

    (kind, state), was_so = ("pause", "paused") if paused else ("resume", "running"), False

    def stands(spec: VmSpec, _owner: Owner | None) -> VmSpec:
        nonlocal was_so
        was_so = spec.paused == paused
        if not spec.running:
            raise VmStopped(f"{name} is stopped", hint=f"start it with `plasma vm start {name}`")
        return msgspec.structs.replace(spec, paused=paused)

    written = await update_spec(client, name, stands)
    return _noted(kind, written, f"it was already {state}, so nothing changed" if was_so else f"{kind} requested")


def _noted(kind: str, spec: VmSpec, text: str) -> VmSpec:
    note_change(kind, spec.name, "vm", text, spec.uuid)
    return spec


def _with_shutdown_terms(spec: VmSpec, owner: Owner | None, timeout_s: float, *, power_off_late: bool) -> VmSpec:
    return msgspec.structs.replace(
        spec,
        shutdown_timeout_s=min(timeout_s, MAX_SHUTDOWN_TIMEOUT_S),
        power_off_late=power_off_late,
        repeated_stops=spec.repeated_stops + (owner is not None and owner.phase is Phase.STOPPING),
    )


async def restart(
    client: "Client", name: str, *, shutdown_timeout_s: float = 0.0, power_off_late: bool = False
) -> VmSpec:
    """Shut a VM down as `stop` does, and start it again, on the same host if it still fits. Raises `VmError`."""

    def restarted(spec: VmSpec, owner: Owner | None) -> VmSpec:
        if not spec.running:
            raise VmStopped(f"{name} is stopped", hint=f"start it with `plasma vm start {name}`")
        spec = _with_shutdown_terms(spec, owner, shutdown_timeout_s, power_off_late=power_off_late)
        return msgspec.structs.replace(spec, restarts=spec.restarts + 1, force=False, paused=False)

    written = await update_spec(client, name, restarted)
    return await record_vm_request(client, "restart", written, "restart requested")


async def reset(client: "Client", name: str) -> VmSpec:
    """Reset a running guest in place, like a computer's reset button. Raises `VmError`."""

    async def requested(spec: VmSpec, owner: Owner | None) -> tuple[VmSpec, Txn]:
        report = decode_or_none((await client.get(records.REPORTS + name)).first, Report)
        states = () if spec.paused else (RunState.RUNNING, RunState.PAUSED)  # The pause for a disk move is brief.
        if not (owner and owner.phase is Phase.RUNNING and report and report.state in states):
            raise VmStopped(f"only a running VM can be reset, and {name} is not", hint=f"see `plasma vm show {name}`")
        if not has_hot_plug(report.hardware):
            raise VmError(f"the hardware version of {name} has no reset", hint="stop it with --force, and start it")
        serial = next_serial(max(spec.reset.serial if spec.reset else 0, report.guest.reset_serial), time.time_ns())
        return msgspec.structs.replace(spec, reset=ResetRequest(started_ns=report.started_ns, serial=serial)), Txn()

    return _noted("reset", await write_spec(client, name, requested), "reset without a guest shutdown requested")


async def migrate(
    client: "Client", name: str, to: str = "", *, with_disk: bool = False, throttle: bool = True
) -> VmSpec:
    """Live-migrate a running VM to the host ``to``, or by default to any other host. Raises `VmError`.

    A migration that is already in progress is cancelled. ``with_disk`` sets `VmSpec.local_disk`.
    Without ``throttle``, the migration is given up rather than slow the guest down.
    """
    if to and to not in (hosts := (await read_inventory(client)).hosts):
        raise no_such_host(to, hosts)
    if with_disk and (stored := decode_or_none((await client.get(records.VMS + name)).first, VmSpec)):
        await check_pool_supports(client, stored.pool, "local-disk")

    def migrated(spec: VmSpec, owner: Owner | None) -> VmSpec:
        if not spec.running or owner is None or owner.phase not in (Phase.RUNNING, Phase.MIGRATING):
            state = owner.phase.value if owner is not None else Phase.STOPPED.value
            raise VmStopped(f"{name} is {state}; only a running VM can migrate", hint=f"see `plasma vm show {name}`")
        number = spec.migrations + 1
        return msgspec.structs.replace(
            spec,
            migrations=number,
            migrate_to=to,
            local_disk=with_disk,
            unthrottled_migration=0 if throttle else number,
        )

    written = await update_spec(client, name, migrated)
    return await record_vm_request(client, "migrate", written, f"migration to {to or 'any host'} requested")


async def stay(client: "Client", name: str) -> VmSpec:
    """Cancel a VM's migration, unless it is too late. Raises `VmError`."""

    def stays(spec: VmSpec, owner: Owner | None) -> VmSpec:
        is_queued = owner is not None and owner.phase is Phase.RUNNING and spec.migrations != owner.migrations
        if owner is None or not (owner.phase is Phase.MIGRATING or is_queued):
            raise VmError(f"{name} is not migrating", hint=f"see `plasma vm show {name}`")
        return msgspec.structs.replace(spec, migrations=spec.migrations + 1, migrate_to=owner.host)

    return await update_spec(client, name, stays)


async def stop(
    client: "Client",
    name: str,
    *,
    force: bool = False,
    shutdown_timeout_s: float = 0.0,
    power_off_late: bool = False,
    with_cluster: bool = False,
) -> VmSpec:
    """Ask the guest to shut down; with ``force``, cut its power. Raises `VmError`.

    The guest has ``shutdown_timeout_s`` or its usual timeout, whichever is longer. It then keeps running, unless the
    request has ``power_off_late``.
    If it only stops ``with_cluster``, a promotion at a second site still starts it.
    """

    was_stopped = False

    def stopped(spec: VmSpec, owner: Owner | None) -> VmSpec:
        nonlocal was_stopped
        was_stopped = not spec.running and (owner is None or owner.phase is Phase.STOPPED)
        if spec.site is not None and spec.site.role is Role.PRIMARY:
            spec = msgspec.structs.replace(spec, site=msgspec.structs.replace(spec.site, resume=with_cluster))
        spec = _with_shutdown_terms(spec, owner, shutdown_timeout_s, power_off_late=power_off_late)
        return msgspec.structs.replace(spec, running=False, force=force)

    written = await update_spec(client, name, stopped)
    if was_stopped:
        return _noted("stop", written, "it was already stopped, so nothing changed")
    return await record_vm_request(client, "stop", written, "power-off requested" if force else "shutdown requested")


def may_run(owner: Owner) -> bool:
    """Return whether a guest may exist. This includes a migrated guest that is waiting for its fence."""
    return owner.phase in records.HAS_GUEST or (owner.phase is Phase.FENCING and owner.generation > 1)

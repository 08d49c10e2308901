"""Shuts the whole cluster down in order, and starts it again. Both can be repeated after an interruption."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Final

import msgspec

from plasmacloud.base.errors import ExitCode, PlasmaError, reported_as
from plasmacloud.base.waiting import Polling
from plasmacloud.client import Client, ClientError
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.members import list_machines
from plasmacloud.cluster.records import SHUTDOWN
from plasmacloud.cluster.replica_hold import hold_replicas
from plasmacloud.cluster.supervisor.halt import Halt, Stage, read_halt
from plasmacloud.cluster.supervisor.machine_state import running_supervisor
from plasmacloud.cluster.supervisor.readiness import ask, ask_state
from plasmacloud.common.tasks.recorder import recording
from plasmacloud.operations.maintenance.machine import NotNow
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.records import (
    DEFAULT_STOP_TIMEOUT_S,
    HAS_GUEST,
    MAX_SHUTDOWN_TIMEOUT_S,
    POWER_CUT,
    Phase,
    VmSpec,
)
from plasmacloud.vmc.model.start_order import DEPENDENCY_WAIT_S, start_waves
from plasmacloud.vmc.model.storage_records import REPLICA_HOLD
from plasmacloud.vmc.service import vms as vm_service
from plasmacloud.vmc.service.vms.errors import NotPrimary

_LOOK_S: Final = 0.3
_FORCED_S: Final = 30.0
_ROLES_S: Final = 180.0
_STAGES: Final = {Stage.SERVICES: "hosts and services", Stage.STORAGE: "storage", Stage.STORE: "the store"}


class Incomplete(PlasmaError):
    """The shutdown or start is partly done."""

    exit_code = ExitCode.INCOMPLETE


class ClusterPower:
    """The shutdown and start of the cluster that ``machine`` belongs to. Methods raise `PlasmaError`."""

    def __init__(self, machine: MachineConfig, client: Client, say: Callable[[str], None]) -> None:
        self._machine, self._client, self._say = machine, client, say

    async def shut_down(self, *, guest_timeout_s: float, force: bool, vm_timeouts: bool = False) -> None:
        """Stop the guests, then all roles. ``force`` ignores silent machines, and powers off guests that hang."""
        halt = read_halt(self._machine.run_dir, running_supervisor(self._machine.run_dir))
        machines = halt.machines
        if halt.stage is Stage.RUNNING:
            machines = await self._find_machines(force=force)
            async with recording(self._client, "shutdown", "cluster", "cluster") as task:
                task.log("stopping the VMs")
                await self._stop_guests(guest_timeout_s, force=force, vm_timeouts=vm_timeouts)
                task.result = "stopped the VMs; the store cannot record the remaining steps"
        for stage, what in _STAGES.items():
            if list(Stage).index(stage) >= list(Stage).index(halt.stage):
                self._say(f"stopping {what}")
                await self._reach(stage, machines, force=force)
                if stage is Stage.SERVICES:
                    await hold_replicas(self._client, machines)

    async def start(self, within_s: float) -> list[str]:
        """Start the roles of all machines that are powered on, and then the VMs. Return the VMs' names."""
        machines = read_halt(self._machine.run_dir, 0).machines
        self._say("starting the store, storage and services")

        async def not_ready() -> str:
            silent = await self._request(Halt(machines=machines), machines)
            states = [await ask_state(url, self._machine.tls) for name, url in machines.items() if name not in silent]
            problems = [f"{state.name}: {problem}" for state in states if state for problem in state.problems[:1]]
            return "; ".join([*(f"{name} does not answer" for name in silent), *problems])

        if problem := await _wait(not_ready, within_s):
            self._say(f"continuing although not every machine is ready: {problem}")
        hint = "power on its machines, then repeat"
        with reported_as(Incomplete, "the store is not available", ClientError, hint=hint):
            names = await self._stopped_vms()
        if problem:  # otherwise the machines release it themselves
            await self._client.delete(REPLICA_HOLD)
        vms = (await vm_service.read_inventory(self._client)).vms
        waves = start_waves(spec for name in names if name in vms and (spec := vms[name].spec) and not spec.deleted)
        late = []
        async with recording(self._client, "startup", "cluster", "cluster") as task:
            for wave in waves:  # The controller makes each VM wait for its dependencies, as after a power cut.
                task.tee(self._say)(f"starting {', '.join(_names(wave))}")
                for spec in (spec for spec in wave if not spec.running):
                    # A guest that is still shutting down gets only its usual timeout, and then counts as running.
                    await vm_service.stop(self._client, spec.name, force=spec.force)
                    with contextlib.suppress(NotPrimary):
                        await vm_service.start(self._client, spec.name)
            for wave in waves:
                if checked := _checked_dependencies(wave, vms):
                    self._say(f"waiting for the health check of {', '.join(checked)}")
                stopping = [spec for spec in wave if _phase(vms[spec.name]) is Phase.STOPPING]
                shutdown_s = max((spec.guest_timeout_s(DEFAULT_STOP_TIMEOUT_S) for spec in stopping), default=0.0)
                late += await self._wait_for_vms(
                    _names(wave),
                    lambda vm: _phase(vm) is Phase.RUNNING or _is_taken_over(vm),
                    within_s + shutdown_s + (DEPENDENCY_WAIT_S if checked else 0.0),
                )
            task.result = "started the VMs"
            if late:
                task.fail(f"not running yet: {', '.join(late)}")
        await self._client.delete(SHUTDOWN)
        if late:
            raise Incomplete(f"{', '.join(late)} did not start in time", hint="see `plasma status`")
        vms = (await vm_service.read_inventory(self._client)).vms
        if taken_over := [name for name in names if name in vms and _is_taken_over(vms[name])]:
            self._say(f"the other site has taken over {', '.join(taken_over)}; see `plasma site status`")
        return [name for wave in waves for name in _names(wave) if name not in taken_over]

    async def _find_machines(self, *, force: bool) -> dict[str, str]:
        listed = await list_machines(self._client)
        urls = {each.name: each.status.url for each in listed if each.status is not None}
        states = {name: await ask_state(url, self._machine.tls) for name, url in urls.items()}
        machines = {name: urls[name] for name, state in states.items() if state is not None}
        if not force and (silent := [each.name for each in listed if each.name not in machines]):
            raise NotNow(
                f"{', '.join(silent)} cannot be shut down: `plasma server` does not answer",
                hint="see `plasma cluster members`; --force shuts down the others",
            )
        return machines

    async def _stopped_vms(self) -> list[str]:
        found = (await self._client.get(SHUTDOWN)).first
        return [] if found is None else msgspec.json.decode(found.value, type=list[str])

    async def _stop_guests(self, least_s: float, *, force: bool, vm_timeouts: bool) -> None:
        """Stop the VMs in waves. With ``vm_timeouts``, a wave also gets the longest stop timeout of its VMs."""
        earlier, vms = await self._stopped_vms(), (await vm_service.read_inventory(self._client)).vms.values()
        specs = [
            vm.spec
            for vm in vms
            if vm.spec is not None and not vm.spec.deleted
            if vm.name in earlier or (vm.spec.running and not _has_ended(vm))
        ]
        waves = [_names(wave) for wave in start_waves(specs)]
        await self._client.put(SHUTDOWN, msgspec.json.encode([name for wave in waves for name in wave]))
        for wave in reversed(waves):
            self._say(f"stopping {', '.join(wave)}")
            timeout_s = max([least_s, *(spec.guest_timeout_s() for spec in specs if vm_timeouts and spec.name in wave)])
            late = await self._stop_wave(wave, timeout_s, force=False)
            for vm in (await vm_service.read_inventory(self._client)).vms.values():
                if vm.name in wave and vm.owner is not None and vm.owner.reason == POWER_CUT:
                    self._say(f"{vm.name} was powered off, because the guest did not shut down")
            if late and force:
                self._say(f"powering off {', '.join(late)}")
                await self._stop_wave(late, _FORCED_S, force=True)
            elif late:
                hint = "repeat with --force to power it off, or undo with `plasma cluster start`"
                raise Incomplete(f"{', '.join(late)} did not shut down within {timeout_s:.0f} s", hint=hint)

    async def _stop_wave(self, names: list[str], timeout_s: float, *, force: bool) -> list[str]:
        """Stop VMs and return the late ones. Their hosts leave them running, so that the operator can decide."""
        for name in names:
            with contextlib.suppress(vm_service.NoSuchVm):
                await vm_service.stop(
                    self._client, name, force=force, shutdown_timeout_s=MAX_SHUTDOWN_TIMEOUT_S, with_cluster=True
                )
        return await self._wait_for_vms(names, lambda vm: _phase(vm) not in (*HAS_GUEST, Phase.FENCING), timeout_s)

    async def _wait_for_vms(self, names: list[str], is_done: Callable[[Vm], bool], within_s: float) -> list[str]:
        """Wait until the VMs satisfy ``is_done``, and return those that do not."""

        async def late() -> str:
            vms = [vm for vm in (await vm_service.read_inventory(self._client)).vms.values() if vm.name in names]
            return " ".join(vm.name for vm in vms if not is_done(vm))

        return (await _wait(late, within_s)).split()

    async def _reach(self, stage: Stage, machines: dict[str, str], *, force: bool) -> None:
        silent = await self._request(Halt(stage=stage, machines=machines), machines)

        async def running() -> str:
            states = [await ask_state(url, self._machine.tls) for name, url in machines.items() if name not in silent]
            roles = [(state.name, role) for state in states if state for role in state.roles]
            return ", ".join(f"{role.name} on {name}" for name, role in roles if role.pid and stage.stops(role.name))

        if silent and not force:
            raise Incomplete(
                f"{', '.join(silent)} did not accept the request", hint="repeat the command, or add --force"
            )
        if late := await _wait(running, _ROLES_S):
            raise Incomplete(f"still running: {late}", hint="repeat the command")

    async def _request(self, halt: Halt, machines: Mapping[str, str]) -> list[str]:
        """Send a request to all machines at once, and return those that did not accept it."""

        async def accepts(url: str) -> bool:
            with contextlib.suppress(PlasmaError):
                return (await ask("PUT", f"{url}/v1/halt", self._machine.tls, msgspec.json.encode(halt))).status < 300
            return False

        accepted = await asyncio.gather(*map(accepts, machines.values()))
        return [name for name, done in zip(machines, accepted, strict=True) if not done]


def _names(wave: Iterable[VmSpec]) -> list[str]:
    return sorted(spec.name for spec in wave)


def _checked_dependencies(wave: Iterable[VmSpec], vms: Mapping[str, Vm]) -> list[str]:
    """Return the dependencies of these VMs that have a health check."""
    specs = (vms[name].spec for name in {first for spec in wave for first in spec.after} & vms.keys())
    return _names(spec for spec in specs if spec is not None and spec.health_check)


def _phase(vm: Vm) -> Phase:
    return vm.owner.phase if vm.owner else Phase.STOPPED


def _is_taken_over(vm: Vm) -> bool:
    return vm.spec is not None and vm.spec.site is not None and not vm.spec.site.is_writable


def _has_ended(vm: Vm) -> bool:
    """Return whether a VM that should run has failed or powered itself off, so that it must not be started again."""
    if vm.owner is None or vm.spec is None:
        return False
    return vm.owner.phase in (Phase.STOPPED, Phase.FAILED) and vm.owner.starts == vm.spec.starts


async def _wait(why_not: Callable[[], Awaitable[str]], within_s: float) -> str:
    """Poll until there is no reason to wait, and return the last reason on timeout."""
    async for _ in Polling(within_s, _LOOK_S):
        if not (reason := await why_not()):
            break
    return reason

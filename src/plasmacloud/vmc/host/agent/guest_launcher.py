"""Prepares the files, NICs and devices of a guest or a migration target, and has the keeper start its QEMU."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from plasmacloud.base.errors import reported_as
from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client
from plasmacloud.control.silence import RESUME_COMMAND
from plasmacloud.vmc.host import protocol
from plasmacloud.vmc.host.agent import console_log
from plasmacloud.vmc.host.agent.bridge_nics import create_tap, migrated_tap_features, tap_features
from plasmacloud.vmc.host.agent.keeper_client import KeeperClient
from plasmacloud.vmc.host.agent.migration_target import as_running
from plasmacloud.vmc.host.agent.plugged_devices import PluggedDevices
from plasmacloud.vmc.host.agent.reconcile import (
    startable_devices,
)
from plasmacloud.vmc.host.agent.silenced_nics import Silence, outside_nics
from plasmacloud.vmc.host.agent.tls import HostTls, Run
from plasmacloud.vmc.host.data_dir import DataDir, file_stem, run_stem
from plasmacloud.vmc.host.firmware.launcher import StateProcesses
from plasmacloud.vmc.host.passthrough.assignment import HostDevices
from plasmacloud.vmc.host.passthrough.qemu_devices import passthrough_options
from plasmacloud.vmc.host.qemu.board_options import choose_board, host_processors, migrated_board
from plasmacloud.vmc.host.qemu.command_line import Program, UnusableSpecError, qemu_command
from plasmacloud.vmc.host.qemu.confinement import GuestSandbox
from plasmacloud.vmc.host.qemu.nic_slots import write_slot_table
from plasmacloud.vmc.host.qemu.seed_disk import prepare_seed
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.devices import Devices, Plugged
from plasmacloud.vmc.model.records import COPIES, Owner, Report, VmSpec
from plasmacloud.vmc.model.running_settings import as_started, boot_settings
from plasmacloud.vmc.model.storage_records import ROOT, Copies, Export
from plasmacloud.vmc.qemu_programs import Qemu

_WRITABLE_WITHIN_S = 20.0

log = get_logger("agent")


@dataclass
class GuestLauncher:
    """Starts QEMU processes. Its methods raise `UnusableSpecError` or `ConfigError` if this host cannot run the VM."""

    _qemu: Qemu
    _accelerator: str
    _client: Client
    _keeper: KeeperClient
    _data_dir: DataDir
    _sandbox: GuestSandbox
    _tls: HostTls
    _plugged: PluggedDevices
    _firmware: StateProcesses
    _host_devices: HostDevices
    _silence: Silence

    @property
    def _program(self) -> Program:
        qemu = self._qemu
        return Program(path=qemu.system, arguments=qemu.arguments, accelerator=self._accelerator, version=qemu.version)

    async def boot(self, spec: VmSpec, owner: Owner, export: Export, epoch: int) -> bool:
        """Start a guest. Return False if the pool is still creating one of its volumes. Raises `DeviceBusy`."""
        spec = as_started(spec, owner)
        await self._create_console_log(spec)
        if (devices := await self._startable(spec, export)) is None:
            return False
        spec, run = replace(spec, devices=devices), Run(spec.name, spec.uuid, owner.generation)
        credentials, socket = self._tls.for_disk(run, export), self._tls.local_socket(run, export)
        silenced = bool(outside_nics(spec)) and await self._silence.check()
        async with self._host_devices.acquire(devices.host_devices, spec.project) as located:
            if any(each.is_network for each in located) and await self._silence.check():
                raise UnusableSpecError(f"its passed-through NIC cannot be disconnected; run `{RESUME_COMMAND}` first")
            groups = [file for each in located if each.functions for file in each.files]
            taps = tap_features(spec, self._accelerator)
            board = choose_board(spec, host_processors(self._accelerator), has_vfio=bool(groups))
            argv = qemu_command(
                self._program, spec, export, credentials=credentials, local_socket=socket, taps=taps, board=board
            )
            argv += tuple(passthrough_options(located, devices))
            assigned = tuple(each.device for each in located)
            plugged = Plugged(
                devices=replace(devices, cpu_limit=0.0, net_limit_mbit=0),  # until `hot_plug` has applied them
                sizes=export.volumes,
                taps=taps,
                board=board,
                assigned=assigned,
                silenced=silenced,
                booted_with=boot_settings(spec),
            )
            await self._provide_devices(spec, owner.generation, plugged, export)
            down = (*devices.disconnected_nics, *(outside_nics(spec) if silenced else ()))
            log.info("starting guest", vm=spec.name, generation=owner.generation, export=export.name)
            await self._launch(spec, owner.generation, epoch, argv, groups, boots=export.rbd is not None, down=down)
        return True

    async def prepare_target(self, spec: VmSpec, owner: Owner, report: Report | None) -> None:
        """Start an empty migration target with the same size and devices as the running guest."""
        spec, generation = as_running(spec, owner, report), owner.next_generation
        await self._create_console_log(spec)
        source = report.plugged if report and report.plugged else Plugged()
        if source.silenced:
            await self._silence.check()
        taps = migrated_tap_features(source.taps)
        board = migrated_board(source.board, host_processors(self._accelerator))
        none = Export(uuid=owner.uuid, generation=generation, name="")
        argv = qemu_command(self._program, spec, none, arrives=True, sizes=source.sizes, taps=taps, board=board)
        await self._provide_devices(spec, generation, replace(source, taps=taps, problem=""), None)
        log.info("preparing for an incoming migration", vm=spec.name, generation=generation, host=owner.host)
        await self._launch(spec, generation, self._keeper.view.epoch, argv, arrives=True)

    async def _create_console_log(self, spec: VmSpec) -> None:
        """Make the first write of a start on the worker thread. Raises `UnusableSpecError`.

        A stalled disk then blocks only this start, and no cleanup that began earlier can remove the new guest's files.
        """
        file = self._data_dir.vms / f"{file_stem(spec.name, spec.uuid)}.console"
        try:
            async with asyncio.timeout(_WRITABLE_WITHIN_S):
                await asyncio.wrap_future(self._data_dir.worker.submit(lambda: console_log.create(file)))
        except OSError as error:
            problem = error.strerror or "its disk does not respond"
            raise UnusableSpecError(f"cannot write to the host's data directory: {problem}") from error

    async def _startable(self, spec: VmSpec, export: Export) -> Devices | None:
        """Return the devices to start with, or None while the pool is creating a volume. Raises `UnusableSpecError`."""
        created: dict[str, int] = {}
        if export.volume_problem:
            found = (await self._client.get(COPIES + spec.disk)).first
            created = records.decode_record(found.value, Copies).volumes if found is not None else {}
        devices = startable_devices(spec.devices, export, created)
        if devices is None and export.volume_problem:
            raise UnusableSpecError(f"{spec.name} does not start without all its volumes: {export.volume_problem}")
        return devices

    async def _provide_devices(self, spec: VmSpec, generation: int, plugged: Plugged, export: Export | None) -> None:
        """Create what QEMU's options refer to, record the guest's devices, and serve its firmware's state."""
        create_tap(self._data_dir.vms, spec, plugged.taps)
        await prepare_seed(self._client, self._data_dir.vms, spec, generation)
        write_slot_table(self._data_dir.vms, spec, generation)
        stem = run_stem(spec.name, spec.uuid, generation)
        used = {it: plugged.sizes[it] for it in (ROOT, *spec.devices.drive_volumes) if it in plugged.sizes}
        with reported_as(UnusableSpecError, "cannot write to the host's data directory"):
            self._plugged.record(stem, replace(plugged, sizes=used))
        self._firmware.start(stem, spec.devices, export)

    async def _launch(
        self,
        spec: VmSpec,
        generation: int,
        epoch: int,
        argv: tuple[str, ...],
        groups: Sequence[Path] = (),
        *,
        arrives: bool = False,
        boots: bool = False,
        down: tuple[str, ...] = (),
    ) -> None:
        stem = file_stem(spec.name, spec.uuid)
        await self._keeper.request(
            protocol.Start,
            vm=spec.name,
            uuid=spec.uuid,
            generation=generation,
            epoch=epoch,
            argv=self._sandbox.guest(stem, argv, groups, spec.memory_mib),
            environment=dict(self._qemu.environment),
            console_from=console_log.size(self._data_dir.vms / f"{stem}.console"),
            arrives=arrives or boots,
            boots=boots,
            segment=spec.segment,
            disconnected_nics=down,
        )

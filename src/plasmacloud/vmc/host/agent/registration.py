"""Publishes the host's record in the store, and updates it when it changes."""

import asyncio
import contextlib
import os
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

from plasmacloud.base.address import host_of
from plasmacloud.base.boot_id import boot_id
from plasmacloud.client import Client, Txn, mod_revision, put
from plasmacloud.control.cluster_level import check_release
from plasmacloud.vmc.host.agent.networks import tunnel_address
from plasmacloud.vmc.host.agent.storage_reachability import DiskReach
from plasmacloud.vmc.host.agent.tls import open_authority
from plasmacloud.vmc.host.checks.beacons import Beacons
from plasmacloud.vmc.host.checks.heartbeat import Heartbeat
from plasmacloud.vmc.host.checks.redundant_links import LinkWatch
from plasmacloud.vmc.host.checks.setup import read_setup
from plasmacloud.vmc.host.checks.uplinks import plain_bridges
from plasmacloud.vmc.host.config import AgentConfig
from plasmacloud.vmc.host.firmware.ovmf import host_features
from plasmacloud.vmc.host.passthrough.assignment import HostDevices
from plasmacloud.vmc.host.qemu.accelerator import VARIABLE, cpu_model
from plasmacloud.vmc.host.qemu.capabilities import InstalledQemu
from plasmacloud.vmc.host.qemu.cpu_probe import cpu_vendor
from plasmacloud.vmc.model.records import ALIVE, HOSTS, HostLease, HostRecord, decode_record, encode_record
from plasmacloud.vmc.network.bridges import has_ovn, usable_bridges
from plasmacloud.vmc.tls_credentials import is_complete

_STORE_AGAIN_S: Final = 0.3
_LOOK_EVERY_S: Final = 5.0


class Registration:
    """Keeps the host's record current. ``done`` is set after the first write; ``listen`` is the console address."""

    def __init__(
        self,
        config: AgentConfig,
        qemu: InstalledQemu,
        client: Client,
        listen: str,
        reach: DiskReach,
        is_stopping: Callable[[], bool],
        devices: HostDevices | None = None,
    ) -> None:
        self._devices = devices or HostDevices()
        self._reach = reach
        self._config = config
        self._qemu = qemu
        self._client = client
        self._listen = listen
        self._tunnels = False
        authority = open_authority(config.host.store.tls_files, Path(config.host.data_dir))
        self._guest_ca = "" if authority is None else authority.certificate
        self._started_ns = time.time_ns()
        self.heartbeat = Heartbeat(client, config.host.name)
        self.beacons = Beacons(config.incarnation)
        own = listen, host_of(config.host.console)
        self.link_watch = LinkWatch(client, config.host.name, own, self.beacons, reach.changed)
        self.done = asyncio.Event()
        self._release_fits = asyncio.Event()
        self._is_stopping = is_stopping
        self._stop_announced = asyncio.Event()

    async def run(self) -> None:
        """Publish the record until the store goes back in time. Raises `ClientError` or `LevelError`."""
        if not self._release_fits.is_set():
            await check_release(self._client)
            self._release_fits.set()
        said: HostRecord | None = None
        rollbacks = self._client.timeline.rollbacks
        while rollbacks == self._client.timeline.rollbacks:
            self._reach.changed.clear()
            record = self._record()
            if record == said and not await self._is_stored(record):
                said = None
            if record != said and await self._say(record):
                said = record
                self.done.set()
                if record.stopping:
                    self._stop_announced.set()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_LOOK_EVERY_S if record == said else _STORE_AGAIN_S):
                    await self._reach.changed.wait()

    async def announce_stop(self) -> None:
        """Return when the record says that the host is stopping."""
        self._reach.changed.set()
        await self._stop_announced.wait()

    async def then(self, task: Callable[[], Awaitable[None]]) -> None:
        """Run a task once the host is registered, and so owns its name."""
        await self.done.wait()
        await task()

    async def if_release_fits(self, task: Callable[[], Awaitable[None]]) -> None:
        """Run a task once this release is known to be neither too old nor too new for the cluster."""
        await self._release_fits.wait()
        await task()

    def _record(self) -> HostRecord:
        host = self._config.host
        cpus, memory_mib = host.totals()
        qemu, hardware, cpu = self._qemu.current
        self._tunnels = self._tunnels or bool(tunnel_address(self._listen, self._client))
        return HostRecord(
            name=host.name,
            incarnation=self._config.incarnation,
            boot_id=boot_id(),
            accelerator=self._config.accelerator,
            kvm_unusable=self._config.accelerator != "kvm" and not os.environ.get(VARIABLE),
            cpu=cpu_model(),
            cpu_models=cpu.models,
            cpu_flags=cpu.flags,
            cpu_implied_flags=cpu.implied_flags,
            cpu_vendor=cpu_vendor(),
            qemu=".".join(map(str, qemu.version)),
            cpus=cpus,
            memory_mib=memory_mib,
            vm_overhead_mib=host.vm_overhead_mib,
            console=host.console,
            tls=host.tls,
            certificate=is_complete(host.store.tls_files),
            guest_ca=self._guest_ca,
            tunnels=self._tunnels,
            bridges=usable_bridges(),
            plain_bridges=plain_bridges(),
            reaches=self._reach.answers(),
            ovn=has_ovn(),
            hardware=hardware,
            features=host_features(),
            devices=self._devices.counts,
            storage_devices=self._devices.storage_names,
            setup=read_setup(host),
            links=self.link_watch.links,
            stopping=self._is_stopping(),
            started_ns=self._started_ns,
        )

    async def _is_stored(self, record: HostRecord) -> bool:
        """Return whether the store has a record of this incarnation, which a restore may have taken from it."""
        stored = (await self._client.get(HOSTS + record.name)).first
        return stored is not None and decode_record(stored.value, HostRecord).incarnation == record.incarnation

    async def _say(self, record: HostRecord) -> bool:
        """Write the record only if this keeper holds the host's lease; until then the name may be another host's."""
        alive = ALIVE + record.name
        found = (await self._client.get(alive)).kvs
        if not found or decode_record(found[0].value, HostLease).incarnation != record.incarnation:
            return False
        if not self.done.is_set():
            await self.heartbeat.publish()  # Without it, the record would describe a host whose agent is silent.
        # An earlier write that timed out may still arrive, and must not replace this one.
        key = HOSTS + record.name
        stored = (await self._client.get(key, keys_only=True)).first
        txn = Txn().when(
            mod_revision(alive) == found[0].mod_revision, mod_revision(key) == (stored.mod_revision if stored else 0)
        )
        return (await self._client.txn(txn.then(put(key, encode_record(record))))).succeeded

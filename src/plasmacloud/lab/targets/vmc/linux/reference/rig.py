"""The rig that creates reference VMs, and observes their clients, snapshots and resyncs."""

import asyncio
from typing import Final

from plasmacloud.guests.linux.data_volume import COLD_BYTES, VOLUME_BYTES, VOLUME_NAME
from plasmacloud.guests.linux.recipes import SERVICE_PORT
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.hosts import Hosts
from plasmacloud.lab.targets.vmc.layout import POOL
from plasmacloud.lab.targets.vmc.linux.reference.client import NetworkClient
from plasmacloud.lab.targets.vmc.linux.reference.observations import RESYNCS, SNAPSHOTS, SnapshotCopy
from plasmacloud.lab.targets.vmc.linux.reference.resync_log import ResyncLog
from plasmacloud.lab.targets.vmc.linux.reference.snapshots import find_snapshot, read_snapshot
from plasmacloud.lab.targets.vmc.linux.rig import LinuxRig
from plasmacloud.lab.targets.vmc.observations import ClusterState
from plasmacloud.sandbox.network.machines import Machines

PROJECT: Final = "shop"
DISCARDS_REPLICAS: Final = "discards-replicas"
"""The plan option which says that the fault may destroy a replica, so that a full resync to its machine is needed."""
_NETWORK: Final = f"lan@{PROJECT}"
_REPLICATED_S: Final = 120.0
_REQUEST_INTERVAL_S: Final = 0.1
_UNTIMED_REQUEST_INTERVAL_S: Final = 0.4


class ReferenceRig(LinuxRig):
    """A `LinuxRig` whose VMs run the reference workload."""

    def __init__(self, plan: ScenarioPlan, recorder: Recorder, machines: Machines, hosts: Hosts) -> None:
        super().__init__(plan, recorder, machines, hosts)
        self._clients: list[NetworkClient] = []
        self._resyncs = ResyncLog({})
        self._machine_of_server: dict[str, str] = {}

    def vm_names(self, plan: ScenarioPlan) -> tuple[str, ...]:
        return tuple(f"{vm}@{PROJECT}" for vm in super().vm_names(plan))

    async def launch_vms(self) -> None:
        """Create the project, its network and its VMs. Once the guests commit, start clients and take snapshots."""
        await self._set_up("iam", "project", "create", PROJECT)
        await self._set_up("network", "create", _NETWORK, "--subnet", "10.20.0.0/24")
        devices = ("--disk", "0", "--disk", f"{VOLUME_BYTES >> 30}GiB,name={VOLUME_NAME}", "--network", _NETWORK)
        for vm in self.vms:
            await self._set_up("vm", "create", self.image, vm, *devices, "--no-wait")
        self.doing("booting the guests and filling their disks")
        await self.all_settled()
        has_spare = len(self.hosts.storages) > self.hosts.replicas
        self._resyncs = ResyncLog({self.disk_name(vm): vm for vm in self.vms}, has_spare=has_spare)
        interval_s = _UNTIMED_REQUEST_INTERVAL_S if self.plan.untimed else _REQUEST_INTERVAL_S
        for port, vm in enumerate(self.vms, SERVICE_PORT):
            self._clients.append(NetworkClient(self.hosts, vm, port, self.directory, interval_s))
            self._clients[-1].start()
        self.doing("taking a snapshot")
        await self._all_replicated()
        for vm in self.vms:
            await self._set_up("vm", "snapshot", "create", vm, "before-faults")
        await self.finish_trial()

    async def _set_up(self, *arguments: str) -> None:
        """Run a command without which the scenario cannot begin. Raises `WaitTimeout`, which ends the scenario."""
        transcript = await self.plasma(*arguments)
        self.note(transcript)
        if not transcript.endswith("\nexit status 0"):
            raise WaitTimeout(f"the reference VM cannot be set up: {' '.join(transcript.split())}")

    async def stop(self) -> None:
        try:
            for client in self._clients:
                client.kill()
        finally:
            await super().stop()

    async def ticks(self, count: int, *, timeout: float = 30.0) -> bool:
        """Wait for more commits, and also until each client is served, so that no trial is measured without it."""
        return await super().ticks(count, timeout=timeout) and await self._clients_served(timeout)

    async def _clients_served(self, timeout: float) -> bool:
        before = {client: client.progress() for client in self._clients}

        async def served() -> bool:
            for client in self._clients:
                client.check_running()
            return all(client.progress() > progress for client, progress in before.items())

        if await self.happens(served, timeout=timeout):
            return True
        if not self.trial:
            raise WaitTimeout("the client cannot reach its VM", hint=f"see {self.directory}/logs/client-*.log")
        self.note("the guests commit, but a client gets no reply")
        return False

    async def situation(self, host: str, *also_hit: str) -> ClusterState:
        self._record_resyncs()
        machines = () if DISCARDS_REPLICAS in self.plan.options else self.hosts.storages
        holders = {vm: {each for each in machines if self._has_cold_data(each, vm)} for vm in self.vms}
        self._resyncs.begin_trial(self.trial, holders)
        return await super().situation(host, *also_hit)

    def _has_cold_data(self, machine: str, vm: str) -> bool:
        """Return whether a machine has a replica, in sync or not, that is more than the start of a first resync."""
        try:
            return self.data_volume(machine, vm).stat().st_blocks * 512 >= COLD_BYTES
        except FileNotFoundError:
            return False

    async def finish_trial(self) -> None:
        """Wait until the disks and their snapshots have all replicas, and record the resyncs and the snapshots."""
        self.doing("checking the snapshot")
        await self._all_replicated()
        self._record_resyncs()
        for vm in self.vms:
            for copy in await self._read_snapshots(vm):
                self.recorder.append(SNAPSHOTS, copy)

    async def _all_replicated(self) -> None:
        await self.until(
            lambda: all(len(self.replicas(vm)) >= self.hosts.replicas for vm in self.vms),
            timeout=_REPLICATED_S,
            what="every disk has all its replicas",
        )

    async def _read_snapshots(self, vm: str) -> list[SnapshotCopy]:
        """Read the snapshot on each in-sync replica. A new replica fetches it only after its resync."""
        disk, directory_of = self.disk_name(vm), self.hosts.visible_pool_directory

        async def fetched() -> bool:
            machines = self.replicas(vm)
            return bool(machines) and all(find_snapshot(directory_of(machine), disk) for machine in machines)

        await self.happens(fetched, timeout=_REPLICATED_S)
        copies = [
            SnapshotCopy(self.trial, vm, machine, *await asyncio.to_thread(read_snapshot, directory_of(machine), disk))
            for machine in self.replicas(vm)
        ]
        return [copy for copy in copies if copy.checksum is not None or copy.machine in self.replicas(vm)]

    def _record_resyncs(self) -> None:
        for key in self.store.names("servers"):
            server = key.removeprefix(f"{names.POOL}/")
            self._machine_of_server[server] = "".join(self._hosts_of(server))
        logs = (self.hosts.role_log(machine, POOL).read_text(errors="replace") for machine in self.hosts.storages)
        for resync in self._resyncs.read(logs, self._machine_of_server):
            self.recorder.append(RESYNCS, resync)

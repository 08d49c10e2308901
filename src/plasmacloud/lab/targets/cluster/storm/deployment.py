"""The machines of a cluster storm: an installed cluster with TLS, and what a person in the server room can do to it."""

import asyncio
import contextlib
import os
import shutil
import time
from collections.abc import Collection, Mapping, Sequence
from enum import Flag, auto
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.base.process import free_ports
from plasmacloud.sandbox.ceph import LocalCeph
from plasmacloud.sandbox.cloud.local_cloud import CloudError, LocalCloud
from plasmacloud.sandbox.cloud.plan import (
    API_PORT,
    IDENTITY_PORT,
    LONG_TIMERS,
    STORE_PORT,
    CloudPlan,
    MachinePlan,
    roles,
)
from plasmacloud.sandbox.cloud.server import Server
from plasmacloud.sandbox.disks.protocol import Dropped
from plasmacloud.sandbox.disks.syncs import syncs_problem
from plasmacloud.sandbox.network.machines import Machines

_PORTS: Final = {"store": STORE_PORT, "api": API_PORT, "identity": IDENTITY_PORT, "objects": 9000, "metrics": 7400}
_COMMON: Final = ("store", "pool", "host", "objects", "metrics")
_ROLES: Final = {
    "h1": (*_COMMON, "api", "identity"),
    "h2": (*_COMMON, "api"),
    "h3": (*_COMMON, "identity", "backup"),
    "h4": ("pool", "host"),
}
_TIMEOUT_S: Final = 300.0
BRIDGE, UPLINK, UPLINK_PEER = "vmbr0", "uplink", "uplink-peer"
DEFAULT_POOL, BUILT_IN_POOL = "default", "local"
"""With `Equipment.CEPH`, the first pool is in Ceph and the storage servers serve the second."""
CEPH: Final = "ceph"
SECOND_SITE: Final = "b1"
"""The only machine of a second cluster. The faults spare it and its links, unless the other end is down."""
MACHINE_DIRECTORIES: Final = ("h?", f"b/{SECOND_SITE}")
JUMBO_MTU: Final = 9000
SYSTEM_DISK_MACHINE: Final = "h3"
"""Intercepting the writes of all roles is costly, so only this machine's system disk can fail."""


class Equipment(Flag):
    """What a deployment has only if its faults or operations need it."""

    NONE = 0
    BRIDGES = auto()
    DRIVES = auto()
    JUMBO_FRAMES = auto()
    SYSTEM_DISK = auto()
    TPM = auto()
    API_EVERYWHERE = auto()
    CEPH = auto()
    SECOND_SITE = auto()


def unavailable_equipment() -> dict[Equipment, str]:
    """Return the equipment that this computer cannot provide, with the reasons."""
    reasons = {
        Equipment.BRIDGES: None if os.access("/dev/net/tun", os.W_OK) else "this user cannot open /dev/net/tun",
        Equipment.SYSTEM_DISK: syncs_problem(),
        Equipment.TPM: None if shutil.which("swtpm") else "swtpm is not installed",
    }
    return {equipment: reason for equipment, reason in reasons.items() if reason}


class Deployment:
    """Three or four machines in namespaces, whose `plasma` runs on the interpreter ``python``."""

    storage_workers = 2
    """Two workers also exercise the relay between them."""
    machine_roles: Mapping[str, Sequence[str]] = _ROLES
    witness = ""
    """The name of the machine that is a witness, if there is one."""
    restart_delay_s: int = 0
    """The cluster's restart delay. The default would keep most of the storm's short faults from any failover."""
    auto_repair: str | None = "off"
    """An operation turns the repair on for a while. At other times, the storm's model expects every VM to stay."""

    def __init__(
        self,
        directory: Path,
        count: int,
        python: str,
        unused_roles: Collection[str],
        equipment: Equipment = Equipment.NONE,
        timers: Mapping[str, str] = LONG_TIMERS,
    ) -> None:
        self.directory = directory.absolute()
        self.names = tuple(self.machine_roles)[:count]
        self.hosts = tuple(name for name in self.names if name != self.witness)
        """The machines that run guests and store disks."""
        self._roles = {name: [it for it in self.machine_roles[name] if it not in unused_roles] for name in self.names}
        self.equipment = equipment
        for missing in unavailable_equipment():
            self.equipment &= ~missing
        if Equipment.API_EVERYWHERE in equipment:
            self._roles = {name: list(dict.fromkeys([*own, "api"])) for name, own in self._roles.items()}
        self.backups = self.directory / "backups"
        self.backups.mkdir(parents=True)
        hosts = [*self.names, *[SECOND_SITE] * (Equipment.SECOND_SITE in equipment)]
        self.ports = {name: dict(zip(_PORTS, free_ports(len(_PORTS)), strict=True)) for name in hosts}
        """The loopback port that leads to each role of each machine."""
        self.in_use = {name: asyncio.Lock() for name in self.names}
        """A fault or a repair holds the lock of its machine."""
        self.known_leftovers: set[str] = set()
        """What an earlier round has reported or a fault has planted, and is therefore no finding."""
        self.wiring = asyncio.Lock()
        """Serializes changes of power and links."""
        forwarded = {name: {port: _PORTS[role] for role, port in own.items()} for name, own in self.ports.items()}
        self.ceph: LocalCeph | None = None
        self.machines = Machines([*hosts, *[CEPH] * (Equipment.CEPH in equipment)], self.directory, forwarded)
        self.tracked_roles: Sequence[str] = ("pool",)
        """The roles whose unsynced writes to the pool's directory a power cut drops."""
        self.dropped: list[tuple[str, Dropped]] = []
        """The machine and the effect of each power cut."""
        # Settings in the environment also apply after `plasma cluster join` has written a new configuration.
        environment = {
            "PLASMA_HOST_RUN_CPUS": "8",
            "PLASMA_HOST_RUN_MEMORY": "2GiB",
            "PLASMA_VM_SERVE_BACKUP_TO": str(self.backups),
            "PLASMA_VM_SERVE_BACKUP_UNENCRYPTED": "true",
            "PLASMA_BACKUP_SERVE_STORE_ONLY": "true",
            "PLASMA_BACKUP_SERVE_UNENCRYPTED": "true",
            **timers,
            "PLASMA_HOST_RUN_STOP_TIMEOUT": "10s",
        }
        if Equipment.CEPH in equipment:
            environment["PLASMA_POOL_SERVE_NAME"] = BUILT_IN_POOL
        plans = []
        for name in self.names:
            tables = roles(*self._roles[name])
            if "pool" in tables:
                tables["pool"] = {"workers": self.storage_workers}
            if "backup" in tables:
                tables["backup"] = {"to": self.backups}
            drives = {"PLASMA_POOL_SERVE_DRIVE": f"ssd:{self.pool(name)},hdd:{self.hdd(name)}"}
            own = environment | drives if Equipment.DRIVES in equipment else environment
            address, is_witness = self.machines.address(name), name == self.witness
            plans.append(MachinePlan(name, address, self.directory / name, tables, {}, own, python, is_witness))
        cloud_plan = CloudPlan(tuple(plans), restart_delay_s=self.restart_delay_s, auto_repair=self.auto_repair)
        self.cloud = LocalCloud(cloud_plan, self.directory, self.machines, timeout_s=_TIMEOUT_S)
        self.servers = self.cloud.servers
        self._second_site = self._plan_second_site(environment) if SECOND_SITE in hosts else None

    def _plan_second_site(self, environment: Mapping[str, str]) -> LocalCloud:
        directory = self.directory / MACHINE_DIRECTORIES[-1]
        directory.parent.mkdir()
        tables = roles("store", "host", "api", "identity", pool={"workers": 1})
        own = {name: value for name, value in environment.items() if "BACKUP" not in name}
        plan = MachinePlan(SECOND_SITE, self.machines.address(SECOND_SITE), directory, tables, environment=own)
        return LocalCloud(CloudPlan((plan,)), directory.parent, self.machines, timeout_s=_TIMEOUT_S)

    async def start_second_site(self) -> None:
        """Form the second cluster, unless an earlier round has done so. Raises `CloudError`."""
        assert self._second_site is not None
        if not self.server(SECOND_SITE).plan.config.exists():
            self._second_site.track_writes(SECOND_SITE, "pool")
            await self._prepare_boot(SECOND_SITE)
            await self._second_site.start()

    def _cloud_of(self, name: str) -> LocalCloud:
        return self._second_site if self._second_site and name == SECOND_SITE else self.cloud

    def server(self, name: str) -> Server:
        """Return a machine of either site."""
        return self._cloud_of(name).servers[name]

    async def start(self) -> None:
        """Form the cluster. Raises `CloudError`."""
        self.machines.open()
        for name in self.hosts:
            self._insert_hdd(name)
            has_system_disk = name == SYSTEM_DISK_MACHINE and Equipment.SYSTEM_DISK in self.equipment
            for role in (None,) if has_system_disk else self.tracked_roles:
                self.cloud.track_writes(name, role, self.pool(name))
            await self._prepare_boot(name)
        if Equipment.CEPH in self.equipment:
            await self._prepare_boot(CEPH)
            self.ceph = LocalCeph.on(self.machines, CEPH, self.directory / CEPH)
            self.ceph.start()
        await self.cloud.start()
        if self.ceph is not None:
            await self.set_up(*self.ceph.pool_add_command(DEFAULT_POOL))

    async def _prepare_boot(self, name: str) -> None:
        """Set up what a machine loses when it is switched off."""
        if Equipment.JUMBO_FRAMES in self.equipment:
            await self.machines.set_mtu(name, JUMBO_MTU)
        if Equipment.BRIDGES in self.equipment:
            script = f"ip link add name {UPLINK} type veth peer name {UPLINK_PEER}; ip link set dev {UPLINK_PEER} up"
            await self.machines.shell(name, script)
            await self.create_bridge(name)

    async def create_bridge(self, name: str) -> None:
        """Create a machine's bridge for guests, and connect its uplink."""
        script = f"ip link add name {BRIDGE} up type bridge; ip link set dev {UPLINK} master {BRIDGE} up"
        await self.machines.shell(name, script)

    async def set_up(self, *words: str | Path) -> str:
        """Run a command as soon as the new cluster is available, and return its output. Raises `CloudError`."""
        deadline_s = time.monotonic() + _TIMEOUT_S
        while True:
            status, output = await self.cloud.run(*words)
            if not status:
                return output
            if status not in (ExitCode.UNAVAILABLE, ExitCode.NOT_EXECUTED) or time.monotonic() > deadline_s:
                raise CloudError(f"`plasma {words[0]} {words[1]}` exited with status {status}: {output.strip()}")

    def close(self, logs: Path) -> None:
        """Stop all machines, save their logs and remove their data."""
        self.machines.close()
        self.cloud.close()
        if self.ceph is not None:
            self.ceph.close()
        logs.mkdir(parents=True, exist_ok=True)
        self.cloud.copy_role_logs(logs)
        if self._second_site is not None:
            self._second_site.close()
            self._second_site.copy_role_logs(logs)
        for log in self.directory.glob("*-server.log"):
            shutil.copy(log, logs)
        shutil.rmtree(self.directory, ignore_errors=True)

    def with_role(self, role: str) -> list[str]:
        """Return the machines that have a role, beginning with those that no fault affects."""
        return sorted(
            (name for name in self.names if role in self._roles[name]), key=lambda it: self.in_use[it].locked()
        )

    def replica_setting(self, replicas: int) -> dict[str, int]:
        """Return the setting of a new VM. In Ceph, the number of replicas cannot be chosen."""
        return {} if self.ceph else {"replicas": replicas}

    def problems(self) -> list[str]:
        return [problem for server in self.servers.values() for problem in server.problems()]

    def pool(self, name: str) -> Path:
        return self.directory / name / "pool"

    def visible_pool(self, name: str) -> Path:
        """Return where the lab finds a machine's `pool`, which may be a drive that only the machines have mounted."""
        return self.machines.visible(self.pool(name))

    def erase(self, directory: Path) -> None:
        """Delete the contents of a directory of a machine that is off. The mount point of a drive remains."""
        for entry in self.machines.visible(directory).iterdir():
            if directory / entry.name in self.machines.drives:
                self.erase(directory / entry.name)
            elif entry.is_dir() and not entry.is_symlink():
                shutil.rmtree(entry)
            else:
                entry.unlink()

    def rbd_volumes(self, uuid_prefix: str) -> list[bytes]:
        """Return the content of each RBD image of a VM. Blocks."""
        if self.ceph is None:
            return []
        namespace, file, contents = f"{self.ceph.pool}/plasma-{DEFAULT_POOL}", self.directory / "exported.raw", []
        for image in self.ceph.run("rbd", "ls", namespace).split():
            if f"-{uuid_prefix}." in image:
                file.unlink(missing_ok=True)
                with contextlib.suppress(ConfigError):  # The image may have been deleted since it was listed.
                    self.ceph.run("rbd", "export", f"{namespace}/{image}", file)
                    contents.append(file.read_bytes())
        return contents

    def hdd(self, name: str) -> Path:
        """Return a machine's second drive. It lies within the first, so that power cuts and disk faults hit both."""
        return self.pool(name) / "hdd"

    def _insert_hdd(self, name: str) -> None:
        if Equipment.DRIVES in self.equipment:
            self.hdd(name).mkdir(parents=True, exist_ok=True)

    def processes(self, name: str, words: str) -> list[int]:
        """Return the PIDs of a machine's processes whose command line contains ``words``."""
        return self.machines.processes(name, words)

    def restart_exited_supervisor(self, name: str) -> None:
        """Do what systemd does if a fault has made `plasma server` exit."""
        if not self.servers[name].process.running:
            self.servers[name].start()

    async def power_off(self, names: Sequence[str]) -> str:
        """Cut the power of machines at the same instant, drop their unsynced writes, and return the proof."""
        async with self.wiring:
            proofs = await self._cloud_of(names[0]).power_off(*names)
        self.dropped += [(proof.host, proof.dropped) for proof in proofs]
        return "; ".join(proof.text for proof in proofs)

    async def power_on(self, name: str, *command: str | Path) -> None:
        """Boot a machine into `plasma server`, or into a ``cluster init`` or ``cluster join`` command."""
        async with self.wiring:
            await self.machines.power_on(name)
            await self._prepare_boot(name)
        if name == SECOND_SITE:
            self.server(name).start()
            return
        self._insert_hdd(name)
        own = ("--name", name, "--data-dir", self.directory / name, "--roles", ",".join(self._roles[name]))
        self.servers[name].start(*command, *(own if command else ()))

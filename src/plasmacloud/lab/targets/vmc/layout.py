"""The machines of a VM scenario and their roles."""

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from plasmacloud.lab.targets.vmc import names
from plasmacloud.sandbox.cloud.plan import (
    API_PORT,
    CONSOLE_PORT,
    DEFAULT_ROLES,
    IDENTITY_PORT,
    LONG_TIMERS,
    PEER_PORT,
    CloudPlan,
    MachinePlan,
    roles,
)

STORE, POOL, HOST = "store", "pool", "host"
HTTP_PORTS: Final = {"api": API_PORT, "identity": IDENTITY_PORT, "console": CONSOLE_PORT}
_CAPACITY: Final = {"cpus": 8, "memory": "2GiB"}
"""What each host offers to guests, so that placement does not depend on the computer that runs the lab."""


@dataclass(frozen=True, kw_only=True)
class Layout:
    """A closed cluster with TLS, three hosts and three store members, which by default run on the hosts."""

    storages: tuple[str, ...] = (names.STORAGE,)
    """The machines that run a storage server: hosts, or machines of their own."""
    all_roles: bool = False
    """Whether the hosts also run the default roles that guests do not need, such as the API and the console."""
    http_roles: bool = False
    """Whether the first host runs the `HTTP_PORTS` roles, and the lab can reach them."""
    identity: bool = False
    """Whether the first host runs an identity server even without ``all_roles``, so that projects can be created."""
    shared: bool = False
    """Whether the storage servers share one directory, which models a file server that does not lose power."""
    replicas: int = 2
    pool_settings: Mapping[str, Any] = field(default_factory=dict)
    small_disks: bool = False
    """Whether each pool directory is a tmpfs that can be filled. Such a machine must not lose power."""
    tracks_writes: bool = False
    """Whether a power cut drops the unsynced writes of store members and storage servers.

    The host role is not tracked: emulated guests would be too slow, and their console logs are the lab's record of
    what was acknowledged.
    """
    etcd: bool = False
    """Whether etcd takes the place of ChainFire."""
    ceph: bool = False
    """Whether the pool is in a Ceph cluster on the machine `names.CEPH`."""
    witness: bool = False
    """Whether the third store member runs on `names.WITNESS` instead of the third host."""
    restart_delay_s: int | None = None
    """The restart delay that replaces the cluster's default."""
    has_second_link: bool = False

    @property
    def members(self) -> tuple[str, ...]:
        """The machines that run a store member."""
        return (*names.HOSTS[:2], names.WITNESS) if self.witness else names.HOSTS

    @property
    def servers(self) -> tuple[str, ...]:
        """The machines that run `plasma server`."""
        return tuple(dict.fromkeys((*names.HOSTS, *self.storages, *self.members)))

    def pool_directory(self, data: Path, machine: str) -> Path:
        return data / "shared-pool" if self.shared else data / machine / POOL

    def cloud_plan(
        self, data: Path, address_of: Callable[[str], str], second_of: Callable[[str], str] = str
    ) -> CloudPlan:
        """Return the plan of the cloud, with each machine's files in a directory of its name below ``data``.

        ``address_of`` and ``second_of`` return a machine's addresses on the first and the second link.
        """
        timers = {name: os.environ[name] for name in LONG_TIMERS if name in os.environ}
        machines = []
        for name in self.servers:
            tables = {}
            if name in names.HOSTS:
                others = [role for role in DEFAULT_ROLES if role != POOL] if self.all_roles else [STORE]
                if self.http_roles and name == names.HOSTS[0]:
                    others += HTTP_PORTS
                tables = roles(*others, host=_CAPACITY)
                if self.identity and name == names.HOSTS[0]:
                    tables |= roles("identity")
                if self.etcd:
                    peers = (f"{host}=https://{address_of(host)}:{PEER_PORT}" for host in names.HOSTS)
                    tables[STORE] = {"initial-cluster": ",".join(peers)}
            if name in self.members:
                tables.setdefault(STORE, {})
            else:
                tables.pop(STORE, None)
            if name in self.storages:
                sharing = {"shared": True, "data-dir": self.pool_directory(data, name)} if self.shared else {}
                tables[POOL] = {"replicas": self.replicas, **sharing, **self.pool_settings}
            is_witness = name == names.WITNESS
            settings = {"second-address": second_of(name)} if self.has_second_link else {}
            machines.append(
                MachinePlan(name, address_of(name), data / name, tables, settings, timers, witness=is_witness)
            )
        return CloudPlan(tuple(machines), restart_delay_s=self.restart_delay_s)

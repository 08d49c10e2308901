"""A host's startup configuration. Paths are strings, because it is passed to the agent as JSON."""

import os
from pathlib import Path

import msgspec

from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.client import Client
from plasmacloud.vmc.host.memory_reserve import guest_memory, physical_mib
from plasmacloud.vmc.model.host_devices import HostDevice
from plasmacloud.vmc.model.records import DEFAULT_STOP_TIMEOUT_S


class StoreConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Connection settings for the store."""

    endpoints: tuple[str, ...]
    timeout_s: float = 5.0
    cacert: str | None = None
    cert: str | None = None
    key: str | None = None

    def connect(self) -> Client:
        """Return a new client, which the caller must close. Raises `ConfigError`."""
        tls = ClientTls(self.tls_files) if self.cacert or self.cert or self.key else None
        return Client(self.endpoints, timeout=self.timeout_s, tls=tls)

    @property
    def tls_files(self) -> TlsFiles:
        cert, key, authority = (Path(file) if file else None for file in (self.cert, self.key, self.cacert))
        return TlsFiles(cert, key, authority)


class HostConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration of one host.

    ``console`` is the advertised console address. ``tls`` requires TLS for consoles and incoming migrations, using the
    same certificate as for the store.
    """

    name: str
    data_dir: str
    store: StoreConfig
    console: str
    migration_address: str = ""
    tls: bool = False
    cpus: int
    memory_mib: int
    vm_overhead_mib: int = 0
    lease_ttl_s: int = 3
    stop_within_s: float = DEFAULT_STOP_TIMEOUT_S
    log_level: str = "info"
    log_format: str = "text"
    uses_all_cpus: bool = False
    memory_reserve: str = ""  # empty if the operator has fixed ``memory_mib``
    devices: tuple[HostDevice, ...] = ()

    def totals(self) -> tuple[int, int]:
        """Return the CPUs and the MiB that guests may use now. Hot-plugging and offlining change them."""
        cpus = (os.cpu_count() or 1) if self.uses_all_cpus else self.cpus
        return cpus, guest_memory(
            physical_mib(), self.memory_reserve
        ).memory_mib if self.memory_reserve else self.memory_mib


class AgentConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration that the keeper passes to its agent, including two inherited file descriptors."""

    host: HostConfig
    incarnation: str
    accelerator: str
    console_fd: int
    log_fd: int

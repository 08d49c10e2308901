"""TLS credentials for guests' disk connections and live migrations.

The listening side decides whether TLS is required: the storage server for disks (`Export.tls`), the target host for
migrations (`MigrationTarget.tls`). QEMU gets a certificate that is valid for its own VM only (`guest_certificates`).

QEMU reads a directory with fixed file names, once, when a credentials object is created. Each set of credentials
therefore has its own directory and object ID, both named after a digest of what the set depends on.
"""

import contextlib
import hashlib
import os
import shutil
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.tls import TlsFiles
from plasmacloud.vmc import local_disk_socket
from plasmacloud.vmc.guest_certificates import GuestAuthority, distinguished_name, host_name
from plasmacloud.vmc.host.data_dir import run_stem
from plasmacloud.vmc.host.guest_files import CREDENTIALS
from plasmacloud.vmc.host.qemu import migration_ca
from plasmacloud.vmc.host.qemu.confinement import guest_user
from plasmacloud.vmc.model.records import MigrationTarget
from plasmacloud.vmc.model.storage_records import Export
from plasmacloud.vmc.qemu_programs import GUEST_GROUP
from plasmacloud.vmc.tls_credentials import FFDHE2048, FLAGS, add_credentials, credentials_object, is_complete

if TYPE_CHECKING:
    from plasmacloud.vmc.host.protocol import GuestView
    from plasmacloud.vmc.host.qemu.monitor import GuestMonitor

_SOURCE_CHECK: Final = "migration-source"
MIGRATION_PRIORITY: Final = "NORMAL:-VERS-ALL:+VERS-TLS1.2"
"""In TLS 1.3, GnuTLS changes AES keys every 2^24 records, or about 32 GiB of guest memory.

That crashes the source QEMU, whose return path reads in another thread. It is enough that one side insists on TLS 1.2.
ChaCha20 would also avoid the key change, but sends half as fast.
"""


class NoCertificate(ConfigError):
    """The peer requires TLS, but this host cannot provide a certificate."""


class Run(NamedTuple):
    """One QEMU process of a VM, which may not have started yet."""

    vm: str
    uuid: str
    generation: int


class HostTls:
    """A host's TLS settings. ``files`` is its certificate, if any, and ``required`` demands TLS for migrations.

    With ``own_users``, each VM runs under a user ID of its own. Raises `ConfigError`.
    """

    def __init__(self, host: str, files: TlsFiles, data_dir: Path, *, required: bool, own_users: bool = False) -> None:
        self.required = required
        self._host = host
        self._files = files
        self._directory = data_dir / CREDENTIALS
        self._own_users = own_users
        self._authority = open_authority(files, data_dir)
        self._data_dir = data_dir
        if own_users:
            with contextlib.suppress(OSError):  # Guests then use the network.
                local_disk_socket.create_directory(data_dir)

    def local_socket(self, run: "Run | GuestView", export: Export) -> str:
        """Return the Unix socket at which the guest's user ID replaces its certificate, or "" if there is none."""
        if not self._own_users:
            return ""
        stem = run_stem(run.vm, run.uuid, run.generation)
        return local_disk_socket.admit_guest(self._data_dir, export.address, stem, guest_user(stem), run.uuid)

    def stamp(self, export: Export) -> object:
        """Return a value that changes when a guest needs new credentials for this export."""
        return self._files.stamp()[2:] if export.tls else None

    def for_disk(self, run: "Run | GuestView", export: Export) -> dict[str, object] | None:
        """Return the QEMU ``-object`` for connecting to the export, or None for plain text. Raises `NoCertificate`."""
        return self._object(run, "client") if export.tls else None

    async def add_for_disk(self, monitor: "GuestMonitor", guest: "GuestView", export: Export) -> str:
        """Load `for_disk` into QEMU and return its ID, or "". Raises `NoCertificate` or `MonitorError`."""
        credentials = self.for_disk(guest, export)
        return "" if credentials is None else await add_credentials(monitor.execute, credentials)

    async def add_for_source(
        self, monitor: "GuestMonitor", guest: "GuestView", target: MigrationTarget
    ) -> dict[str, object]:
        """Load credentials into a migration's source, and return its parameters. Empty values mean plain text."""
        if not target.tls:
            return {"tls-creds": ""}
        credentials = _for_migration(
            self._prepared_for_source(guest, target.guest_ca) or self._object(guest, "client", trusted=target.guest_ca)
        )
        return {"tls-creds": await add_credentials(monitor.execute, credentials), "tls-hostname": host_name(guest.uuid)}

    async def add_for_target(self, monitor: "GuestMonitor", guest: "GuestView", source_ca: str) -> dict[str, object]:
        """Do the same for a migration's target. ``source_ca`` is the source's `HostRecord.guest_ca`."""
        if not self.required:
            return {"tls-creds": ""}
        credentials = _for_migration(self._object(guest, "server", trusted=source_ca))
        check = {"qom-type": "authz-simple", "id": _SOURCE_CHECK, "identity": distinguished_name(guest.uuid)}
        return {
            "tls-creds": await add_credentials(monitor.execute, credentials),
            "tls-authz": await add_credentials(monitor.execute, check),
        }

    @property
    def target_ca(self) -> str:
        """Return the `MigrationTarget.guest_ca` that belongs to `add_for_target`."""
        return self._authority.certificate if self._authority is not None and self.required else ""

    def _prepared_for_source(self, guest: "GuestView", target_ca: str) -> dict[str, object] | None:
        """Return credentials that need no disk write, or None if the guest was started without them."""
        directory = f"{self._object(guest, 'client')['dir']}/{migration_ca.SUBDIRECTORY}"
        try:
            (self._directory.parent / directory).stat()
            migration_ca.provide(guest.pid, target_ca)
        except OSError:
            return None
        digest = hashlib.sha256((directory + target_ca).encode()).hexdigest()[:8]
        return credentials_object(f"tls-client-{digest}", "client", directory)

    def _object(
        self, run: "Run | GuestView", endpoint: Literal["client", "server"], *, trusted: str = ""
    ) -> dict[str, object]:
        """Provide the VM's certificate, with the CA ``trusted`` or else the cluster's."""
        if self._authority is None:
            raise NoCertificate(
                f"{self._host} has no certificate, but the peer requires TLS: start its `plasma host run` with {FLAGS}"
            )
        assert self._files.authority is not None
        with reported_as(NoCertificate, f"cannot provide a certificate for {run.vm}", OSError):
            ca = trusted.encode() or self._files.authority.read_bytes()
            issued = self._authority.certificate.encode()
            name = f"tls-{endpoint}-{hashlib.sha256(ca + issued).hexdigest()[:8]}"
            directory = self._directory / f"{run_stem(run.vm, run.uuid, run.generation)}.{name}"
            if not directory.exists():
                pair = self._authority.issue(run.uuid)
                files = {"ca-cert": ca, f"{endpoint}-cert": pair.certificate, f"{endpoint}-key": pair.key}
                self._write(directory, files | {"dh-params": FFDHE2048.encode()}, run)
        return credentials_object(name, endpoint, f"{CREDENTIALS}/{directory.name}")

    def _write(self, directory: Path, files: dict[str, bytes], run: "Run | GuestView") -> None:
        """Create a directory that no guest can change, with files that only this VM can read."""
        draft = directory.with_name(f"{directory.name}.new")
        shutil.rmtree(draft, ignore_errors=True)
        for each in (self._directory, draft):
            each.mkdir(exist_ok=True)
            each.chmod(0o711 if self._own_users else 0o700)
        for name, content in files.items():
            file = draft / f"{name}.pem"
            file.touch(0o600)
            file.write_bytes(content)
            if self._own_users:
                os.chown(file, guest_user(run_stem(run.vm, run.uuid, run.generation)), GUEST_GROUP)
        if "client-cert" in files:
            migration_ca.prepare_directory(draft)
        draft.rename(directory)


def _for_migration(credentials: dict[str, object]) -> dict[str, object]:
    """Restrict the TLS version. The ID differs, because QEMU may hold the same certificate without that limit."""
    return credentials | {"id": f"{credentials['id']}-migration", "priority": MIGRATION_PRIORITY}


def open_authority(files: TlsFiles, data_dir: Path) -> GuestAuthority | None:
    """Return the host's CA for guests, or None if the host uses no TLS. Raises `ConfigError`."""
    return GuestAuthority(data_dir / "guest-ca.pem") if is_complete(files) else None

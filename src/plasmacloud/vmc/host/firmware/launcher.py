"""Starts a guest's `state_process`, and tells it where the guest's volumes are."""

import contextlib
import fcntl
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import msgspec

from plasmacloud.base.files.child_log import open_child_log
from plasmacloud.base.process import launch
from plasmacloud.vmc.host.config import StoreConfig
from plasmacloud.vmc.host.data_dir import DataDir
from plasmacloud.vmc.host.firmware import state_process
from plasmacloud.vmc.host.firmware.ovmf import SWTPM, find_ovmf
from plasmacloud.vmc.host.firmware.state_volume import CephLocation, Location
from plasmacloud.vmc.host.firmware.tpm import swtpm_command
from plasmacloud.vmc.host.guest_files import private_directory
from plasmacloud.vmc.host.qemu.command_line import UnusableSpecError
from plasmacloud.vmc.host.qemu.confinement import GuestSandbox
from plasmacloud.vmc.model.devices import VARIABLES_VOLUMES, Devices
from plasmacloud.vmc.model.storage_records import Export
from plasmacloud.vmc.storage.shared.ceph.pool_files import pool_directory

"""The process cannot be replaced under a running guest, because the TPM's volatile state has ended with it."""


class StateProcesses:
    """The state processes of a host. ``stem`` is always a guest's `run_stem`."""

    def __init__(self, data_dir: DataDir, store: StoreConfig, sandbox: GuestSandbox) -> None:
        self._sandbox = sandbox
        self._data_dir = data_dir
        self._tls_files = tuple(file and str(Path(file).absolute()) for file in (store.cert, store.key, store.cacert))
        self._children: list[subprocess.Popen[bytes]] = []

    def start(self, stem: str, devices: Devices, export: Export | None) -> None:
        """Start the process if the guest needs one. A migration target has no ``export`` yet.

        QEMU can connect at once, because the sockets are opened here. Raises `UnusableSpecError`.
        """
        if not devices.state_volumes:
            return
        config = state_process.StateConfig(
            location_file=str(self._private(stem, "location")), tls_files=self._tls_files
        )
        try:
            with contextlib.ExitStack() as sockets, open_child_log(self._private(stem, "log")) as log:
                if devices.firmware != "bios" and (ovmf := find_ovmf(devices.firmware)):
                    config = msgspec.structs.replace(
                        config,
                        variables_fd=sockets.enter_context(self._listen(stem, "vars")).fileno(),
                        variables_volume=VARIABLES_VOLUMES[devices.firmware],
                        variables_template=str(ovmf.variables_template),
                    )
                if devices.tpm:
                    config = self._with_tpm(config, stem, sockets.enter_context(self._listen(stem, "tpm")))
                if export is not None:
                    self._write_location(stem, export)
                lock = sockets.enter_context(self._private(stem, "lock").open("wb"))
                fcntl.flock(lock, fcntl.LOCK_SH)  # The process inherits it, which `has_died` relies on.
                child = launch(
                    [sys.executable, "-m", state_process.__name__, msgspec.json.encode(config).decode()],
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    cwd=self._data_dir.path,
                    pass_fds=[fd for fd in (config.variables_fd, config.tpm_fd, lock.fileno()) if fd >= 0],
                    start_new_session=True,
                )
        except OSError as error:
            raise UnusableSpecError(f"cannot start the process for UEFI variables and the TPM: {error}") from error
        self._children.append(child)

    def _with_tpm(
        self, config: state_process.StateConfig, stem: str, listener: socket.socket
    ) -> state_process.StateConfig:
        if (swtpm := shutil.which(SWTPM)) is None:
            raise UnusableSpecError("this host cannot provide a TPM; install the package swtpm")
        directory = self._file(stem, "tpm-state")
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(mode=0o700)
        relative = str(directory.relative_to(self._data_dir.path))
        command = self._sandbox.helper(stem.rpartition(".")[0], swtpm_command(swtpm, relative))
        return msgspec.structs.replace(config, tpm_fd=listener.fileno(), tpm_directory=relative, swtpm=command)

    def locate(self, stem: str, devices: Devices, export: Export) -> None:
        """Point the process at the export. This needs nothing of QEMU, which may be waiting for the process."""
        if not devices.state_volumes:
            return
        if self._private(stem, "location").exists():
            self._data_dir.worker.call(lambda: self._write_location(stem, export))
        else:  # Without the file, the process would take its guest for a migration target and not store TPM state.
            self._write_location(stem, export)

    def _write_location(self, stem: str, export: Export) -> None:
        file, new = self._private(stem, "location"), self._private(stem, "new-location")
        ceph = None
        if export.rbd is not None:
            directory = pool_directory(self._data_dir.path.absolute(), export.rbd.pool)
            ceph = CephLocation(str(directory), export.rbd.disk, export.generation)
        location = msgspec.json.encode(Location(export.address, export.name, export.tls, ceph))
        if not file.exists() or file.read_bytes() != location:
            new.write_bytes(location)
            new.replace(file)

    def last_line(self, stem: str) -> str:
        """Return the last error of the process or of swtpm, or an empty string."""
        try:
            lines = self._private(stem, "log").read_text(errors="replace").splitlines()
        except OSError:
            return ""
        return next((line for line in reversed(lines) if not line.endswith("client disconnected")), "")

    def has_died(self, stem: str) -> bool:
        """Return whether the guest had a process that has exited. It may have been started by an earlier agent."""
        try:
            with self._private(stem, "lock").open("rb") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            return False
        return True

    def reap(self) -> None:
        """Collect the processes that have exited."""
        self._children = [child for child in self._children if child.poll() is None]

    def _listen(self, stem: str, suffix: str) -> socket.socket:
        self._file(stem, suffix).unlink(missing_ok=True)
        listener = socket.socket(socket.AF_UNIX)
        listener.bind(self._data_dir.socket_path(f"vms/{stem}.{suffix}"))
        listener.listen()
        return listener

    def _private(self, stem: str, suffix: str) -> Path:
        return private_directory(self._data_dir) / f"{stem}.{suffix}"

    def _file(self, stem: str, suffix: str) -> Path:
        return self._data_dir.vms / f"{stem}.{suffix}"

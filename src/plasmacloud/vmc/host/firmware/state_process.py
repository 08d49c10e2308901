"""The process that keeps one guest's UEFI variables and TPM state on their volumes.

Like the guest, it outlives the agent. It exits when QEMU disconnects, or never connects.
"""

import queue
import socket
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.tls import TlsFiles
from plasmacloud.vmc.host.firmware.state_volume import GuestEnded, StateVolume
from plasmacloud.vmc.host.firmware.tpm import serve_tpm
from plasmacloud.vmc.host.firmware.variables import serve_variables
from plasmacloud.vmc.model.devices import TPM_VOLUME

_ACCEPT_S: Final = 60.0


class StateConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The process's only argument. Descriptors are listening sockets, or -1 if the guest lacks that device."""

    location_file: str
    tls_files: tuple[str | None, ...]  # certificate, key and CA
    variables_fd: int = -1
    variables_volume: str = ""
    variables_template: str = ""
    tpm_fd: int = -1
    tpm_directory: str = ""
    swtpm: tuple[str, ...] = ()


def run(config: StateConfig) -> None:
    """Serve the guest's devices, each in a thread, until all have ended or one has failed."""
    tls = TlsFiles(*(Path(file) if file else None for file in config.tls_files))
    results: queue.SimpleQueue[str] = queue.SimpleQueue()

    def serve(descriptor: int, volume: str, device: Callable[[socket.socket, StateVolume], None]) -> None:
        problem = ""
        try:
            with socket.socket(fileno=descriptor) as listener:
                listener.settimeout(_ACCEPT_S)
                guest = listener.accept()[0]
            with guest:
                device(guest, StateVolume(volume, Path(config.location_file), tls, guest))
        except (GuestEnded, ConnectionError):
            pass
        except (OSError, ValueError) as error:
            problem = f"{volume}: {error}"
        finally:
            results.put(problem)

    def variables(guest: socket.socket, volume: StateVolume) -> None:
        serve_variables(guest, volume, Path(config.variables_template))

    def tpm(guest: socket.socket, volume: StateVolume) -> None:
        serve_tpm(guest, volume, Path(config.tpm_directory), config.swtpm)

    devices = [(config.variables_fd, config.variables_volume, variables), (config.tpm_fd, TPM_VOLUME, tpm)]
    threads = [threading.Thread(target=serve, args=each, daemon=True) for each in devices if each[0] >= 0]
    for thread in threads:
        thread.start()
    for _ in threads:
        if problem := results.get():
            sys.exit(problem)


if __name__ == "__main__":
    run(msgspec.json.decode(sys.argv[1], type=StateConfig))

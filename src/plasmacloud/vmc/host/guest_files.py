"""The files that the agent keeps for one run of a guest, beyond those that `data_dir` lists and the keeper removes.

::

    guests/VM-UUID.gN.devices    the devices that the guest has; see `agent.plugged_devices`
    guests/VM-UUID.gN.location   where its firmware's volumes are exported; see `firmware.launcher`
    guests/VM-UUID.gN.lock       locked while the process that writes those volumes runs
    guests/VM-UUID.gN.log        the output of that process
    guest-tls/VM-UUID.gN.tls-*/  its TLS credentials; see `agent.tls`
    guest-tls/VM-UUID.gN.ceph    its Ceph client options, without a key; see `ceph.rbd_connector`
    local-disks/VM-UUID.gN.*     its identity for a storage server on this machine; see `vmc.local_disk_socket`
    vms/VM-UUID.gN.mon           the monitor of `agent.guest_watch`
    vms/VM-UUID.gN.qga           the channel to the guest agent
    vms/VM-UUID.gN.vars          the socket for its UEFI variables
    vms/VM-UUID.gN.tpm           the socket of its TPM
    vms/VM-UUID.gN.tpm-state/    swtpm's working copy of the TPM's state
    vms/VM-UUID.gN.nicN.*        the links of its further NICs to the switch
"""

import re
import shutil
from collections.abc import Collection
from pathlib import Path
from typing import Final

from plasmacloud.vmc import local_disk_socket
from plasmacloud.vmc.host.data_dir import DataDir

CREDENTIALS: Final = "guest-tls"

_PRIVATE: Final = re.compile(r"(.*\.g\d+)\..*")
_IN_VMS: Final = re.compile(r"(.*\.g\d+)\.(mon|qga|vars|tpm|tpm-state|nic\d\..*\.nic)")


def private_directory(data_dir: DataDir) -> Path:
    """Return the directory for the files that a guest's QEMU must not be able to change."""
    directory = data_dir.path / "guests"
    if not directory.is_dir():  # On a frozen file system, mkdir blocks even if the directory exists.
        directory.mkdir(mode=0o700, exist_ok=True)
    return directory


def remove_leftovers(data_dir: DataDir, here: Collection[str], starting: tuple[str, ...]) -> None:
    """Remove the files of guests that are neither ``here`` (run stems) nor ``starting`` (name prefixes).

    Raises `OSError`.
    """
    credentials = data_dir.path / CREDENTIALS
    for shared in credentials.glob("*.pem"):  # An earlier version gave all guests the host's certificate and key.
        shared.unlink()
    for directory, pattern in (
        (private_directory(data_dir), _PRIVATE),
        (credentials, _PRIVATE),
        (data_dir.path / local_disk_socket.DIRECTORY, _PRIVATE),
        (data_dir.vms, _IN_VMS),
    ):
        for file in directory.glob("*"):
            found = pattern.fullmatch(file.name)
            if found and found[1] not in here and not file.name.startswith(starting):
                if file.is_dir() and not file.is_symlink():
                    shutil.rmtree(file)
                else:
                    file.unlink(missing_ok=True)

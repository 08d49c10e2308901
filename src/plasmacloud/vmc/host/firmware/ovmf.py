"""Finds this host's UEFI firmware through QEMU's firmware descriptors (``docs/interop/firmware.json``)."""

import fnmatch
import json
import shutil
from pathlib import Path
from typing import Final, NamedTuple

from plasmacloud.vmc.model.devices import VARIABLES_BYTES, VARIABLES_VOLUMES, Firmware

DESCRIPTOR_DIRECTORIES: Final = (Path("/etc/qemu/firmware"), Path("/usr/share/qemu/firmware"))
SWTPM: Final = "swtpm"


class Ovmf(NamedTuple):
    """The files of one firmware build."""

    code: Path
    variables_template: Path


def find_ovmf(firmware: Firmware) -> Ovmf | None:
    """Return the build for a kind of firmware, or None if none is installed.

    Only builds with the standard variable store qualify, so that a VM's variables fit the firmware of every host.
    """
    wanted = {"secure-boot", "enrolled-keys"} if firmware == "uefi-secure" else set()
    for file in (file for directory in DESCRIPTOR_DIRECTORIES for file in sorted(directory.glob("*.json"))):
        try:
            descriptor = json.loads(file.read_bytes())
            code, template = (descriptor["mapping"][part] for part in ("executable", "nvram-template"))
            machines = [name for t in descriptor["targets"] if t["architecture"] == "x86_64" for name in t["machines"]]
            found = Ovmf(Path(code["filename"]), Path(template["filename"]))
            if (
                any(fnmatch.fnmatch("pc-q35-7.2", pattern) for pattern in machines)
                and {"secure-boot", "enrolled-keys"} & set(descriptor["features"]) == wanted
                and code["format"] == template["format"] == "raw"
                and found.code.exists()
                and found.variables_template.stat().st_size == VARIABLES_BYTES
            ):
                return found
        except (OSError, ValueError, LookupError, TypeError):
            continue  # It describes another kind of firmware, or its files are missing.
    return None


def host_features() -> tuple[str, ...]:
    """Return `HostRecord.features`."""
    firmwares = [firmware for firmware in VARIABLES_VOLUMES if find_ovmf(firmware)]
    return (*firmwares, *(["tpm"] if shutil.which(SWTPM) else []))

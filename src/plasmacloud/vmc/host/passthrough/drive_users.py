"""Remembers which project last had each passed-through drive, so that no other project can read its data.

The host cannot erase a drive safely: a controller may have any number of them, and the data may still be wanted. The
records lie on the host, because they describe its hardware, and must outlast a restore of the store. Functions block,
and raise ``OSError``.
"""

from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.files.durable_file import write_durably
from plasmacloud.vmc.model.host_devices import HostDevice

_FILE: Final = "drive-users.json"


class DriveUse(msgspec.Struct, frozen=True):
    device: HostDevice
    project: str


def label_of(device: HostDevice) -> str:
    """Return the word by which an operator names a drive, since several may have the same name."""
    return device.serial or device.address or device.id


def read_uses(data_dir: Path) -> list[DriveUse]:
    """Return the drives that have a project's data. Raises `ConfigError` if the file is damaged."""
    try:
        with reported_as(ConfigError, f"{data_dir / _FILE} is damaged", msgspec.MsgspecError):
            return msgspec.json.decode((data_dir / _FILE).read_bytes(), type=list[DriveUse])
    except FileNotFoundError:
        return []


def record_use(data_dir: Path, use: DriveUse) -> None:
    """Record a use durably, before the guest can write."""
    if use not in (uses := read_uses(data_dir)):
        write_durably(data_dir / _FILE, msgspec.json.encode([*uses, use]))


def forget_uses(data_dir: Path, label: str) -> None:
    """Let any project have the drive with this label. Raises `ConfigError` if no project has used it."""
    uses = read_uses(data_dir)
    if (others := [use for use in uses if label_of(use.device) != label]) == uses:
        used = ", ".join(f"{label_of(use.device)} ({use.project})" for use in uses) or "none"
        raise ConfigError(f"no project has used the drive {label!r}", hint=f"the used drives are: {used}")
    write_durably(data_dir / _FILE, msgspec.json.encode(others))

"""Finds the control groups of guests, reads their CPU statistics, and removes those that are no longer used.

`vmc.host.guest_groups` creates them. Both versions of the kernel's interface have the same layout::

    plasma-guests*/        all guests, weighed against the rest of the machine
        GUEST/             one QEMU process, weighed by its vCPUs
            vcpus/         its vCPU threads, which have the VM's CPU limit
"""

import contextlib
from collections.abc import Collection
from pathlib import Path
from typing import Final, NamedTuple

MOUNT: Final = Path("/sys/fs/cgroup")
PARENT: Final = "plasma-guests"
VCPUS: Final = "vcpus"
SLICE: Final = "system.slice"


class CpuStatistics(NamedTuple):
    """How much a guest's CPU limit has held it back. ``throttled_s`` is a sum over the host's CPUs."""

    periods: int
    throttled_periods: int
    throttled_s: float


def cpu_group(pid: int | str = "self") -> Path:
    """Return the directory of a process's group in the hierarchy that has the CPU controller. Raises `OSError`."""
    lines = [line.split(":", 2) for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines()]
    for _, controllers, path in lines:
        if "cpu" in controllers.split(","):
            return MOUNT / "cpu" / path.lstrip("/")
    return MOUNT / next((path for number, _, path in lines if number == "0"), "").lstrip("/")


def is_unified(group: Path) -> bool:
    """Return whether a group has version 2 of the interface."""
    return (group / "cgroup.controllers").exists()


def own_groups() -> list[Path]:
    """Return this process's group and those above it, the nearest first. Raises `OSError`."""
    own = cpu_group()
    return [group for group in (own, *own.parents) if group.is_relative_to(MOUNT)]


def guest_group(pid: int) -> Path | None:
    """Return the group of the guest with this QEMU process, or None if it has no group of its own."""
    try:
        group = cpu_group(pid)
    except OSError:
        return None
    return group if group.parent.name.startswith(PARENT) else None


def cpu_statistics(pid: int) -> CpuStatistics | None:
    """Return the counters of the guest with this QEMU process, or None if it has never had a CPU limit."""
    if (group := guest_group(pid)) is None:
        return None
    try:
        counters = {name: int(value) for name, value in map(str.split, _lines(group / VCPUS / "cpu.stat"))}
    except OSError:
        return None
    throttled_s = counters.get("throttled_usec", 0) / 1e6 + counters.get("throttled_time", 0) / 1e9
    return CpuStatistics(counters.get("nr_periods", 0), counters.get("nr_throttled", 0), throttled_s)


def guest_group_ids() -> set[int]:
    """Return the IDs by which the kernel names the guests' groups as the owners of sockets."""
    ids = set()
    for group in (group for parent in _parents() if is_unified(parent) for group in _children(parent)):
        with contextlib.suppress(OSError):
            ids.add(group.stat().st_ino)
    return ids


def remove_unused_groups(keep: Collection[str] = ()) -> None:
    """Remove the groups of guests that have exited, except those named in ``keep``.

    The kernel refuses to remove a group that has a process, so this is safe beside other hosts on the same machine.
    """
    for parent in _parents():
        unused = [each for group in _children(parent) if group.name not in keep for each in (group / VCPUS, group)]
        for group in unused if parent.suffix == ".scope" else (*unused, parent):  # systemd removes its scope.
            with contextlib.suppress(OSError):
                group.rmdir()


def _parents() -> list[Path]:
    try:
        return [parent for group in {*own_groups(), MOUNT / SLICE} for parent in group.glob(f"{PARENT}*")]
    except OSError:
        return []


def _children(group: Path) -> list[Path]:
    try:
        return [child for child in group.iterdir() if child.is_dir()]
    except OSError:
        return []


def _lines(file: Path) -> list[str]:
    return file.read_text().splitlines()

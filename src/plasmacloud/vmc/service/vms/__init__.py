"""User operations on VMs: launch, start, stop, migrate, delete and read.

Each operation writes the desired state to the VM's `VmSpec` and returns; the controller does the work. Writes use
compare-and-swap, so concurrent changes are not lost. If the response to a write is lost, the record is read again, so
that a call either succeeds or fails with an error that states what is known.

VMs are addressed by their full names. The images, networks and other VMs that a request names are looked up in the VM's
project, and the project's limits apply to every caller. Errors and hints never name another project's objects.
"""

from plasmacloud.vmc.model.inventory import PREFIXES
from plasmacloud.vmc.model.records import DEFAULT_MEMORY_MIB
from plasmacloud.vmc.service.vms.actions import migrate, pause, restart, start, stay, stop
from plasmacloud.vmc.service.vms.changes import change
from plasmacloud.vmc.service.vms.checks import Warn, check_name
from plasmacloud.vmc.service.vms.creation import create, create_like, launch
from plasmacloud.vmc.service.vms.deletion import delete
from plasmacloud.vmc.service.vms.errors import (
    BadName,
    Busy,
    NameTaken,
    NoSuchDevice,
    NoSuchHost,
    NoSuchImage,
    NoSuchPool,
    NoSuchProject,
    NoSuchVm,
    NotAllowedInProject,
    QuotaExceeded,
    UnbootableImage,
    VmError,
    VmRuns,
    VmStopped,
    no_such_host,
    no_such_vm,
)
from plasmacloud.vmc.service.vms.reads import read_allocator, read_inventory, read_moves
from plasmacloud.vmc.service.vms.writes import Also, update_spec

__all__ = [
    "DEFAULT_MEMORY_MIB",
    "PREFIXES",
    "Also",
    "BadName",
    "Busy",
    "NameTaken",
    "NoSuchDevice",
    "NoSuchHost",
    "NoSuchImage",
    "NoSuchPool",
    "NoSuchProject",
    "NoSuchVm",
    "NotAllowedInProject",
    "QuotaExceeded",
    "UnbootableImage",
    "VmError",
    "VmRuns",
    "VmStopped",
    "Warn",
    "change",
    "check_name",
    "create",
    "create_like",
    "delete",
    "launch",
    "migrate",
    "no_such_host",
    "no_such_vm",
    "pause",
    "read_allocator",
    "read_inventory",
    "read_moves",
    "restart",
    "start",
    "stay",
    "stop",
    "update_spec",
]

"""The modules that define this package's routes, each with the collections below ``/v1`` that it serves."""

from typing import Final

VM_ROUTES: Final[dict[str, tuple[str, ...]]] = {
    "plasmacloud.vmc.api.vm_routes": ("vms",),
    "plasmacloud.vmc.api.app": (),
    "plasmacloud.vmc.api.change_routes": ("vm-checks", "vms"),
    "plasmacloud.vmc.api.console_routes": ("vms",),
    "plasmacloud.vmc.api.device_routes": ("vms",),
    "plasmacloud.vmc.api.disk_replacement_route": ("vms",),
    "plasmacloud.vmc.api.events": ("events",),
    "plasmacloud.vmc.api.host_routes": ("hosts", "what-if"),
    "plasmacloud.vmc.api.image_routes": ("images",),
    "plasmacloud.vmc.api.import_route": ("vms",),
    "plasmacloud.vmc.api.metrics": (),
    "plasmacloud.vmc.api.move_route": ("vms",),
    "plasmacloud.vmc.api.pool_routes": ("drives", "orphaned-disks", "pools", "vms"),
    "plasmacloud.vmc.api.rename_route": ("vms",),
    "plasmacloud.vmc.api.slowness_routes": ("vm-usage", "vms"),
    "plasmacloud.vmc.api.snapshot_routes": ("vms",),
    "plasmacloud.vmc.api.task_routes": ("tasks",),
    "plasmacloud.vmc.api.trash_routes": ("trash",),
}

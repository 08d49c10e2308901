"""The cases, in one file for each area. Areas of one stage run in this order, those without recorded VMs first."""

from typing import Final

from bench.features.areas import (
    backups,
    cluster,
    console,
    disks,
    ec2,
    guests,
    iam,
    metrics,
    networks,
    objects,
    store,
    tools,
    vms,
)

_MODULES: Final = (disks, backups, networks, iam, vms, guests, cluster, ec2, console, objects, metrics, store, tools)
AREAS: Final = {module.__name__.rpartition(".")[2]: module.AREA for module in _MODULES}

"""`plasma vm create`: create a VM."""

from typing import TYPE_CHECKING, Any

import click

from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.vm.commands import carry_out
from plasmacloud.cli.vm.device_options import DISK, GivenNic
from plasmacloud.cli.vm.options import wait_options
from plasmacloud.cli.vm.setting_options import SettingsCommand, given_settings, setting_options, with_first_nic
from plasmacloud.vmc.model.cloud_init_options import CLOUD_INIT_OPTIONS, CloudInitOptions, with_options
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.settings import SETTINGS, WantedDisk

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud


@click.command(
    cls=SettingsCommand,
    epilog=examples(
        "plasma vm create ticker web1",
        "plasma vm create linux db1",
        "plasma vm create debian db2 --cpus 2 --memory 4GiB --disk 20GiB --disk 100GiB,name=data",
        "plasma vm create debian web3 --network bridge:br0,vlan=20 --ssh-key ~/.ssh/id_ed25519.pub",
        "plasma vm create blank new1 --disk 20GiB --cdrom debian-netinst --firmware uefi --screen",
        "plasma vm create ticker later --stopped",
        "plasma vm create debian web2 --memory 1GiB --network lan --cloud-init web.yaml",
        "plasma vm create ticker shop1 --after db1 --spread shop --priority 10",
    ),
)
@click.argument("image")
@click.argument("name")
@setting_options(
    [setting for name, setting in SETTINGS.items() if name not in ("image", "running")],
    new_vm=True,
    memory_mib={"help": "It is 1GiB with a CD, UEFI or an image above 64MiB, and 128MiB for the image linux."},
    disk_bytes={
        "type": DISK,
        "multiple": True,
        "help": "0 selects the default. Repeat it for further disks, and append ,name=NAME or ,bus=BUS or "
        ",image=IMAGE or ,class=CLASS as needed.",
    },
    network={"multiple": True, "help": "Repeat it for further NICs. Default: none."},
)
@click.option("--stopped", is_flag=True, help="Create the VM without starting it.")
@click.option(
    "--inherit-references",
    is_flag=True,
    help="Take over the security groups, load balancers and addresses that still name a deleted VM called NAME.",
)
@wait_options
@project_command("name")
def create(
    settings: CloudSettings,
    image: str,
    name: str,
    disk: tuple[tuple[str, WantedDisk], ...],
    network: tuple[GivenNic, ...],
    stopped: bool,
    inherit_references: bool,
    within: float,
    wait: bool,
    **values: Any,
) -> None:
    """Create a VM called NAME from IMAGE, and start it. The image `blank` gives an empty disk, for an installer.

    Prints progress, and returns when the VM is running. If the VM cannot start yet, the cluster keeps trying, even
    after --within has passed.
    """
    from plasmacloud.vmc.service.vms.creation import NewVm

    given = given_settings(values)
    if disk:
        given |= {setting: value for setting, value in _disk_settings(disk).items() if value is not None}
    if network:
        further = {f"nic{slot}": nic.wanted() for slot, nic in enumerate(network) if slot}
        given = with_first_nic(given, network[0]) | {"nics": further or None}
    options = CloudInitOptions(**{option: given.pop(option) for option in CLOUD_INIT_OPTIONS if option in given})
    given["cloud_init"] = with_options(given.get("cloud_init"), options)
    new = NewVm(name=name, image=image, running=not stopped, inherit_references=inherit_references or None, **given)

    async def order(cloud: "Cloud") -> VmSpec:
        return await cloud.create(new, errors.say)

    carry_out(settings, name, order, within=within, wait=wait and not stopped, takes_room=not stopped)


def _disk_settings(disks: tuple[tuple[str, WantedDisk], ...]) -> dict[str, Any]:
    """Convert the values of the --disk options, of which the first describes the root disk."""
    from plasmacloud.vmc.service.vm_devices import free_disk_name

    (root_name, root), *others = disks
    if root_name not in ("", "root") or root.image:
        raise click.UsageError("the first --disk is the root disk; use `--disk 0` before the others to keep its size")
    named: dict[str, WantedDisk] = {}
    for name, disk in others:
        if name in named:
            raise click.UsageError(f"two disks are called {name}")
        named[name or free_disk_name([*named, *(each for each, _ in others)])] = disk
    return {
        "disk_bytes": root.size_bytes,
        "disk_bus": None if root.bus == "virtio" else root.bus,
        "disk_class": root.drive_class,
        "disks": named or None,
    }

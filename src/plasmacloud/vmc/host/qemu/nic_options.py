"""The QEMU options of NICs and their back ends, shared by the command line and by hot-plug."""

from typing import Final, NamedTuple

from plasmacloud.common.network_model.nics import is_on_ovn
from plasmacloud.vmc.host.qemu.device_options import Properties, as_option, link_path, on_bridge, user_subnet
from plasmacloud.vmc.host.qemu.nic_slots import named_address
from plasmacloud.vmc.model.devices import Nic, TapFeatures
from plasmacloud.vmc.model.hardware import VERSIONS
from plasmacloud.vmc.model.network_names import bridge_of, tap_name, uses_switch
from plasmacloud.vmc.model.records import VmSpec

MAX_QUEUES: Final = 8
"""Each queue costs the host a kernel thread, and the guest two interrupt vectors."""


class TapMode(NamedTuple):
    """How a NIC uses its TAP interface. The defaults also describe a NIC that has none."""

    queues: int = 1
    vhost: bool = False
    offloads: bool = True


def tap_mode(nic: Nic, hardware: int, cpus: int, features: TapFeatures) -> TapMode:
    """Return the mode of a NIC in a guest with this hardware version and vCPU count."""
    on_ovn = is_on_ovn(nic.network)
    if on_ovn and not features.ovn_offloads:  # A switch in user space needs finished frames.
        return TapMode(offloads=False)
    if VERSIONS[hardware].for_servers and nic.model == "virtio" and (on_ovn or bridge_of(nic.network)):
        return TapMode(queues=min(cpus, MAX_QUEUES), vhost=features.vhost)
    return TapMode()


def nic_device(nic: Nic, vm_uuid: str, mode: TapMode) -> Properties:
    """Return a NIC. Its MAC address is the same on every host, and it has no boot ROM."""
    device: Properties = {
        "driver": "virtio-net-pci" if nic.model == "virtio" else "e1000",
        "id": nic.name,
        "netdev": netdev_id(nic),
        "mac": nic.mac_address(vm_uuid),
        "romfile": "",
    }
    if mode.queues > 1:
        device |= {"mq": True, "vectors": 2 * mode.queues + 2}
    if mode.vhost:  # Only some kernels offer this feature, and a guest that uses it cannot migrate to the others.
        device["queue_reset"] = False
    return device | (on_bridge(nic.slot) if nic.slot else {})


def netdev_id(nic: Nic) -> str:
    return f"net{nic.slot}"


def nic_options(spec: VmSpec, nic: Nic, run: str, features: TapFeatures) -> tuple[str, ...]:
    """Return a NIC's options. The link to the switch uses datagrams, so it survives a restart of the switch."""
    name, mode = netdev_id(nic), tap_mode(nic, spec.hardware, spec.cpus, features)
    if bridge_of(nic.network) or is_on_ovn(nic.network):
        link = f"tap,id={name},ifname={tap_name(spec.uuid, nic.network, nic.slot)},script=no,downscript=no"
        link += "" if mode.offloads else ",vnet_hdr=off"
        link += f",queues={mode.queues}" if mode.queues > 1 else ""
        link += ",vhost=on" if mode.vhost else ""
    elif uses_switch(nic):
        path = link_path(run, nic)
        link = f"dgram,id={name},local.type=unix,local.path={path}.nic,remote.type=unix,remote.path={path}.port"
    else:
        link = f"user,id={name}" + (f",net={user_subnet(nic)}" if nic.slot else "")
    device = nic_device(nic, spec.uuid, mode)
    if VERSIONS[spec.hardware].for_servers and not nic.slot:
        device["addr"] = f"{spec.devices.nic_address:#x}"
    return ("-netdev", link, *as_option(device | named_address(spec.devices, nic.slot)))

"""The configurations of other hypervisors become the right settings, and everything else is reported."""

import pytest
from foreign_vms import OVF, PROXMOX, UUID, VMX, item, setting

from plasmacloud.base.errors import PlasmaError
from plasmacloud.vmc.controller.placement import Demand, HostCapacity, place
from plasmacloud.vmc.model.devices import Devices, Nic, hot_plugged
from plasmacloud.vmc.model.nic_names import check_nic_names
from plasmacloud.vmc.service.importing.ovf import parse_ovf
from plasmacloud.vmc.service.importing.plan import Choices, NicTarget, default_name, launch_options, plan_import
from plasmacloud.vmc.service.importing.proxmox import parse_proxmox
from plasmacloud.vmc.service.importing.vmx import parse_vmx

BRIDGED = {"VM Network": NicTarget("bridge:br0", vlan=20)}


def plan(source, **choices):
    sizes = {disk.key: disk.size_bytes for disk in source.disks}
    return plan_import(source, default_name(source, "file"), sizes, Choices(**choices))


def ovf_with(hardware, disks="", sections=""):
    text = OVF.replace("</VirtualHardwareSection>", f"{hardware}</VirtualHardwareSection>")
    return parse_ovf(text.replace("</DiskSection>", f"{disks}</DiskSection>{sections}").encode())


@pytest.mark.parametrize("source", [parse_vmx(VMX), parse_ovf(OVF.encode())], ids=["vmx", "ovf"])
def test_a_vmware_guest_keeps_its_identity_disk_order_and_nic_name(source):
    vm, disks, _, losses = plan(source, networks=BRIDGED)
    assert (vm.smbios_uuid, vm.mac, vm.nic_names, vm.memory_mib) == (UUID, "00:50:56:01:02:03", ("ens192",), 512)
    assert (vm.network, vm.vlan, vm.nic_model) == ("bridge:br0", 20, "virtio")
    assert [(disk.source.reference[-9:], disk.bus) for disk in disks] == [("root.vmdk", "sata"), ("data.vmdk", "sata")]
    assert "ethernet0: the model vmxnet3, which becomes virtio" in losses
    copy = plan(source, networks=BRIDGED, new_identity=True).vm
    assert (copy.smbios_uuid, copy.mac) == ("", "")


def test_a_proxmox_guest_has_its_current_settings_and_not_those_of_a_snapshot():
    further = "machine: q35\nsockets: 2\nnet2: e1000=BC:24:11:00:00:20,bridge=vmbr1,tag=0100,rate=5\n"
    further += "hostpci0: 01:00\ncipassword: secret\nide0: local-lvm:vm-100-cloudinit,media=cdrom\n[old]\nmemory: 64\n"
    vm, disks, _, losses = plan(parse_proxmox(PROXMOX + further))
    assert (vm.name, vm.cpus, vm.memory_mib, vm.smbios_uuid) == ("db-example", 2, 512, UUID)
    assert (vm.network, vm.nics["nic1"].vlan, vm.nic_names) == ("bridge:vmbr0", 100, ("enp6s18", "enp6s20"))
    assert [disk.bus for disk in disks] == ["scsi", "scsi"]
    assert {"the snapshot old", "hostpci0: 01:00", "net2: rate=5", "scsi1: backup=0"} < set(losses)
    assert "secret" not in str(losses)


def test_a_nic_that_loses_its_firewall_has_a_link_only_on_request():
    source = parse_proxmox(PROXMOX + "net2: virtio=BC:24:11:00:00:20,bridge=vmbr1,firewall=1\n")
    vm, _, _, losses = plan(source, networks={"vmbr1": NicTarget("bridge:br1")})
    assert (vm.disconnected_nics, vm.nics["nic1"].mac.upper()) == (("nic1",), "BC:24:11:00:00:20")
    assert any("plasma vm nic connect db-example nic1" in loss for loss in losses)
    vm, _, _, losses = plan(source, networks={"net2": NicTarget("bridge:br1")})
    assert (vm.disconnected_nics, "net2: the rules of the Proxmox firewall" in losses) == (None, True)


def test_passed_through_devices_are_mapped_to_names():
    source = parse_proxmox(PROXMOX + "hostpci0: mapping=l4\nhostpci1: 02:00\nusb0: host=0529:0001\n")
    vm, _, _, losses = plan(source, host_devices={"usb0": "dongle", "hostpci0": "l4"})
    assert vm.host_devices == ("l4", "dongle")
    assert [loss for loss in losses if loss.startswith(("hostpci", "usb"))] == ["hostpci1: 02:00"]
    with pytest.raises(PlasmaError, match="no passed-through device 'usb1'"):
        plan(source, host_devices={"usb1": "dongle"})
    source = parse_vmx(VMX + 'pciPassthru0.present = "TRUE"\n')
    assert plan(source, networks=BRIDGED, host_devices={"pcipassthru0": "l4"}).vm.host_devices == ("l4",)


def test_the_boot_order_chooses_the_root_disk_and_efi_variables_are_no_disk():
    further = "ostype: win11\nbios: ovmf\nefidisk0: a:vm-1-disk-0,pre-enrolled-keys=1\ntpmstate0: a:vm-1-disk-3\n"
    vm, disks, _, _ = plan(parse_proxmox(PROXMOX + further + "boot: order=scsi1\n"))
    assert (vm.guest_type, vm.firmware, vm.tpm, vm.nic_names) == ("windows", "uefi-secure", True, ())
    assert [disk.source.key for disk in disks] == ["scsi1", "scsi0"]


def test_the_launch_command_of_an_ova_has_every_device():
    hardware = item(17, HostResource="ovf:/disk/d3") + item(1, ResourceSubType="vmware.vtpm")
    hardware += setting("firmware", "efi") + setting("bootOptions.efiSecureBootEnabled", "true")
    source = ovf_with(hardware, '<Disk ovf:diskId="d3" ovf:capacity="2" ovf:capacityAllocationUnits="byte * 2^20"/>')
    assert " ".join(launch_options(source, {"root.vmdk": "erp", "data.vmdk": "erp-disk2"})) == (
        "--firmware uefi-secure --tpm --disk 0,bus=sata --disk image=erp-disk2,bus=sata --disk 2097152B,bus=sata "
        "--network bridge:BRIDGE,model=virtio,mac=00:50:56:01:02:03 --nic-names ens192"
    )


def test_many_drives_from_one_declaration_all_get_a_disk():
    source = ovf_with(item(17, HostResource="ovf:/disk/d3") * 13, '<Disk ovf:diskId="d3" ovf:fileRef=""/>')
    assert [disk.bus for disk in plan(source, networks=BRIDGED).disks] == ["sata"] * 5 + ["scsi"] * 8 + ["virtio"] * 2


def test_only_the_default_deployment_option_applies():
    options = '<Configuration ovf:id="c8"/><Configuration ovf:id="c4" ovf:default="true"/>'
    hardware = "".join(item(3, "", f'ovf:configuration="c{n}"', InstanceID=1, VirtualQuantity=n) for n in (4, 8))
    assert ovf_with(hardware, sections=f"<DeploymentOptionSection>{options}</DeploymentOptionSection>").cpus == 4


def test_a_disconnected_nic_is_connected_only_on_request():
    source = parse_vmx(VMX + 'ethernet0.startConnected = "FALSE"')
    assert plan(source, networks=BRIDGED).vm.network == "none"
    assert plan(source, networks={"ethernet0": NicTarget("lan")}).vm.network == "lan"


@pytest.mark.parametrize(
    ("attempt", "message"),
    [
        (lambda: plan(parse_vmx(VMX)), "choose a network for 'VM Network'"),
        (lambda: plan(parse_proxmox(PROXMOX), networks=BRIDGED), "no network or NIC 'VM Network'"),
        (lambda: parse_proxmox("rootfs: local:subvol-1\n"), "container"),
        (lambda: parse_proxmox("memory: 4G\n"), "memory must be a whole number"),
        (lambda: ovf_with(item(17, HostResource="ovf:/disk/d9")), "does not declare its file"),
        (lambda: check_nic_names(["eth0"]), "cannot have the name"),
        (lambda: check_nic_names(["enp0s5"]), "cannot have the name"),
        (lambda: check_nic_names(["ens18", "ens18"]), "same PCI slot"),
        (lambda: check_nic_names(["ens18", "enp0s16"]), "same PCI slot"),
    ],
)
def test_an_unusable_source_or_choice_is_refused(attempt, message):
    with pytest.raises(PlasmaError, match=message):
        attempt()


def test_a_named_nic_changes_only_at_the_next_start():
    first, second = Nic(slot=1, network="a"), Nic(slot=2, network="b")
    running = Devices(nics=(first,), nic_names=("ens18", "ens19"))
    assert hot_plugged(running, Devices(nics=(second,)), ()).nics == (first, second)


def test_notes_are_decoded_from_every_source_and_listed_if_they_are_too_long():
    annotation = "<AnnotationSection><Annotation>Zoë\n5 %</Annotation></AnnotationSection></VirtualSystem>"
    for source in (
        parse_vmx(VMX + 'annotation = "Zo|C3|AB|0A5 %"'),
        parse_ovf(OVF.replace("</VirtualSystem>", annotation).encode()),
        parse_proxmox("description: Zo%C3%AB%0A5 %25\nide0: a:b\n#qmdump#map:ide0\n[old]\n#of the snapshot\n"),
    ):
        assert plan(source, networks={"": NicTarget("none")}).vm.notes == "Zoë\n5 %"
    assert "at most 8192 characters" in str(plan(parse_proxmox(PROXMOX + "#" * 9000)).losses)


def test_one_of_several_vms_is_imported_by_name_with_only_its_own_disks():
    hardware = item(3, VirtualQuantity=4) + item(17, HostResource="ovf:/disk/d2")
    web = f'<VirtualSystem ovf:id="2"><Name>web</Name><VirtualHardwareSection>{hardware}</VirtualHardwareSection>'
    text = OVF.replace("<VirtualSystem ", "<VirtualSystemCollection><VirtualSystem ")
    text = text.replace("</Envelope>", f"{web}</VirtualSystem></VirtualSystemCollection></Envelope>").encode()
    vm = parse_ovf(text, "web")
    assert (vm.cpus, [disk.reference for disk in vm.disks], vm.losses) == (4, ["data.vmdk"], [])
    assert parse_ovf(text, "erp") == parse_ovf(OVF.encode())
    for name, message in (("", "several VMs"), ("db", "no VMs named 'db'")):
        with pytest.raises(PlasmaError, match=message):
            parse_ovf(text, name)


@pytest.mark.parametrize(
    ("devices", "host"),
    [(Devices(), "h1"), (Devices(vlan=20), "h2"), (Devices(nics=(Nic(slot=1, network="bridge:b", vlan=20),)), "h2")],
)
def test_a_nic_with_a_vlan_is_placed_only_on_a_bridge_that_filters_vlans(devices, host):
    common = {"cpus": 1, "memory_mib": 64, "bridges": ("b",)}
    hosts = [HostCapacity(host="h1", plain_bridges=("b",), **common), HostCapacity(host="h2", **common)]
    assert place([Demand(vm="a", cpus=1, memory_mib=64, segment="bridge:b", devices=devices)], hosts)["a"].host == host

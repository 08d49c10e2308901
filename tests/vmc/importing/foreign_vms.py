"""One VM with two disks, as Proxmox and VMware describe it."""

import hashlib
import re
import subprocess
import tarfile
from pathlib import Path

UUID = "6d172c42-310b-164e-8297-f0b4990b8609"
PROXMOX = f"""# The shop's database
boot: order=ide2;scsi0;net0
cores: 1
ide2: none,media=cdrom
memory: 512
name: db.example
net0: virtio=BC:24:11:00:00:18,bridge=vmbr0
ostype: l26
scsi0: local-lvm:vm-100-disk-1,iothread=1
scsi1: local:100/vm-100-disk-0.qcow2,backup=0
scsihw: virtio-scsi-single
smbios1: uuid={UUID}
"""
VMX = """.encoding = "UTF-8"
virtualHW.version = "19"
displayName = "ERP |22main|22"
guestOS = "debian12-64"
memSize = "512"
uuid.bios = "42 2c 17 6d 0b 31 4e 16-82 97 f0 b4 99 0b 86 09"
scsi0.present = "TRUE"
scsi0.virtualDev = "pvscsi"
scsi0:10.present = "TRUE"
scsi0:10.fileName = "data.vmdk"
scsi0:2.present = "true"
scsi0:2.fileName = "root.vmdk"
scsi0:3.present = "FALSE"
scsi0:3.fileName = "removed.vmdk"
ethernet0.present = "TRUE"
ethernet0.virtualDev = "vmxnet3"
ethernet0.networkName = "VM Network"
ethernet0.generatedAddress = "00:50:56:01:02:03"
ethernet0.pciSlotNumber = "192"
"""


def item(kind, extension="", attributes="", **fields):
    elements = "".join(f"<r:{key}>{value}</r:{key}>" for key, value in {**fields, "ResourceType": kind}.items())
    return f"<Item {attributes}>{elements}{extension}</Item>"


def setting(key, value):
    return f'<vmw:Config vmw:key="{key}" vmw:value="{value}"/>'


_NIC = {"Address": "00:50:56:01:02:03", "Connection": "VM Network", "ResourceSubType": "VmxNet3"}
OVF = f"""<?xml version="1.0"?>
<Envelope xmlns="http://schemas.dmtf.org/ovf/envelope/1" xmlns:ovf="http://schemas.dmtf.org/ovf/envelope/1"
    xmlns:r="urn:rasd" xmlns:vmw="http://www.vmware.com/schema/ovf">
<References><File ovf:id="f1" ovf:href="root.vmdk"/><File ovf:id="f2" ovf:href="data.vmdk"/></References>
<DiskSection><Disk ovf:diskId="d2" ovf:fileRef="f2"/><Disk ovf:diskId="d1" ovf:fileRef="f1"/></DiskSection>
<VirtualSystem ovf:id="erp"><OperatingSystemSection vmw:osType="debian12_64Guest"/><VirtualHardwareSection>
<System><r:VirtualSystemType>vmx-19</r:VirtualSystemType></System>
{item(3, InstanceID=1, VirtualQuantity=1)}
{item(4, InstanceID=2, AllocationUnits="byte * 2^20", VirtualQuantity=512)}
{item(6, InstanceID=3, ResourceSubType="VirtualSCSI")}
{item(17, HostResource="ovf:/disk/d1", Parent=3, AddressOnParent=0)}
{item(17, HostResource="ovf:/disk/d2", Parent=3, AddressOnParent=1)}
{item(10, setting("slotInfo.pciSlotNumber", 192), **_NIC)}
{setting("uuid", "422c176d-0b31-4e16-8297-f0b4990b8609")}
</VirtualHardwareSection></VirtualSystem></Envelope>
"""


def qemu_img(*arguments):
    subprocess.run(["qemu-img", *map(str, arguments)], check=True, stdout=subprocess.DEVNULL, timeout=900)


def write_ova(directory, root, data):
    """Write an OVF folder from two raw disks, and return its archive, which lies beside the folder."""
    directory.mkdir()
    (directory / "erp.ovf").write_text(OVF)
    for name, disk in (("root.vmdk", root), ("data.vmdk", data)):
        qemu_img("convert", "-f", "raw", "-O", "vmdk", "-o", "subformat=streamOptimized", disk, directory / name)
    sums = [f"SHA256({it.name})= {hashlib.sha256(it.read_bytes()).hexdigest()}\n" for it in directory.iterdir()]
    (directory / "erp.mf").write_text("".join(sums))
    with tarfile.open(directory.with_suffix(".ova"), "w") as archive:
        for name in ("erp.ovf", "erp.mf", "root.vmdk", "data.vmdk"):
            archive.add(directory / name, name)
    return directory.with_suffix(".ova")


def write_proxmox(directory, root, data, further_settings=""):
    """Write a configuration with copies of its volumes, and return its path."""
    directory.mkdir()
    qemu_img("convert", "-f", "raw", "-O", "raw", root, directory / "vm-100-disk-1")
    qemu_img("convert", "-f", "raw", "-O", "qcow2", data, directory / "vm-100-disk-0.qcow2")
    (directory / "100.conf").write_text(PROXMOX + further_settings)
    return directory / "100.conf"


def export_by_the_manual(directory, root, data, edit=lambda script: script):
    """Run the manual's export commands on a raw and a qcow2 volume, with stand-ins for Proxmox's programs."""
    manual = (Path(__file__).parents[3] / "docs/vms/import.md").read_text()
    (script,) = re.findall(r"(?s)```sh\n(qm config .*?)```", manual)
    configuration = write_proxmox(directory, root, data)
    sized = PROXMOX.replace("iothread=1", f"size={root.stat().st_size}").replace(
        "backup=0", f"size={data.stat().st_size}"
    )
    configuration.write_text(sized)
    (export := directory / "export").mkdir()
    stand_ins = 'qm() { cat "../$2.conf"; }; pvesm() { echo "../${2##*[:/]}"; }\n'
    subprocess.run(["sh", "-ec", stand_ins + edit(script)], cwd=export, check=True, timeout=900)
    return export

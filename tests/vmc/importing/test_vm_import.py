"""`plasma vm import` and the cloud-init options, with real disk files, a real store and a real storage server."""

import asyncio
import gzip
import json
import os
import random
import shutil

import bcrypt
import pytest
from foreign_vms import OVF, PROXMOX, VMX, export_by_the_manual, qemu_img, write_ova, write_proxmox

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.process import free_ports
from plasmacloud.client import Client, SyncClient
from plasmacloud.sandbox.cloud.plan import LONG_TIMERS
from plasmacloud.vmc.model.records import SEEDS, VMS
from plasmacloud.vmc.service.importing.description import SourceError
from plasmacloud.vmc.service.importing.disk_data import DiskData
from plasmacloud.vmc.service.importing.disk_files import FileRange, inspect_disk
from plasmacloud.vmc.service.importing.transfer import DiskWrite, ImportHeader, frame, import_vm
from plasmacloud.vmc.service.vms.creation import NewVm
from support.cli import Cli, start_process
from support.wait import wait_until

pytestmark = pytest.mark.skipif(not shutil.which("qemu-nbd"), reason="qemu-utils is missing")
MIB = 1 << 20
ROOT = b"QFI\xfb" + random.Random(1).randbytes(4092) + bytes(5 * MIB) + b"end".rjust(MIB - 4096)
"""A guest has written a qcow2 header to its raw disk."""
DATA = b"data".ljust(2 * MIB, b"\0")


@pytest.fixture(scope="module")
def pool(tmp_path_factory):
    return tmp_path_factory.mktemp("import") / "pool"


@pytest.fixture(scope="module")
def cli(vm_store, pool):
    options = ("--endpoints", vm_store.address, "--timeout", "60s")
    serve = ("pool", "serve", "--data-dir", pool, "--listen", f"127.0.0.1:{free_ports(1)[0]}")
    server, cli = start_process(*options, *serve, log_path=pool.with_suffix(".log"), env=LONG_TIMERS), Cli(*options)
    try:
        wait_until(lambda: "ticker" in cli("pool", "list").output and not cli("image", "list").exit_code, "the pool")
        yield cli
    finally:
        server.kill()


@pytest.fixture
def disks(tmp_path):
    (tmp_path / "root.raw").write_bytes(ROOT)
    (tmp_path / "data.raw").write_bytes(DATA)
    return tmp_path / "root.raw", tmp_path / "data.raw"


def write_vmx(directory, root, data):
    """Write a VM whose root disk is a snapshot on a flat disk, and whose data disk is split."""
    directory.mkdir()
    qemu_img("convert", "-f", "raw", "-O", "vmdk", "-o", "subformat=monolithicFlat", root, directory / "base.vmdk")
    qemu_img("create", "-f", "vmdk", "-b", "base.vmdk", "-F", "vmdk", directory / "root.vmdk")
    qemu_img("convert", "-O", "vmdk", "-o", "subformat=twoGbMaxExtentSparse", data, directory / "data.vmdk")
    (directory / "erp.vmx").write_text(VMX, encoding="utf-16", newline="\r\n")
    return directory


def write_compressed_ovf(directory, root, data):
    write_ova(directory, root, data)
    (directory / "erp.mf").unlink()
    (directory / "data.vmdk").write_bytes(gzip.compress((directory / "data.vmdk").read_bytes()))
    (directory / "erp.ovf").write_text(OVF.replace('"data.vmdk"', '"data.vmdk" ovf:compression="gzip"'))
    return directory


def import_into(pool, cli, source, name):
    """Import a VM, and return its uploaded volumes. Without a controller, they remain a snapshot."""
    before = set(pool.glob("snapshots/*/*.raw"))
    assert cli.json("vm", "import", source, "--as", name, "--network", "lan", "--new-identity")["state"] == "stopped"
    return sorted(set(pool.glob("snapshots/*/*.raw")) - before, key=lambda path: -path.stat().st_size)


@pytest.mark.parametrize("write", [write_ova, write_compressed_ovf, write_vmx, write_proxmox, export_by_the_manual])
def test_every_byte_arrives_and_zeros_take_no_space(cli, pool, disks, tmp_path, write):
    source, name = write(tmp_path / "my vm, old", *disks), write.__name__.replace("_", "-")
    root, data = import_into(pool, cli, source, name)
    assert (root.read_bytes(), data.read_bytes()) == (ROOT, DATA)
    assert root.stat().st_blocks * 512 < 2 * MIB


def test_an_import_works_through_the_api(cli, pool, disks, tmp_path):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    server = start_process(*cli.args, "vm", "serve", "--listen", address, log_path=tmp_path / "api.log")
    try:
        remote, source = Cli(env={"PLASMA_API": f"http://{address}"}), write_proxmox(tmp_path / "vm", *disks)
        wait_until(lambda: not remote("vm", "list").exit_code, "the API answers")
        assert [volume.read_bytes() for volume in import_into(pool, remote, source, "remote")] == [ROOT, DATA]
        assert "already exists" in remote.fails("vm", "import", source, "--as", "remote")
    finally:
        server.kill()


def test_a_dry_run_prints_the_plan_and_creates_nothing(cli, disks, tmp_path):
    (tmp_path / "100.conf").write_text(PROXMOX)
    assert "--disk scsi0=PATH" in cli.fails("vm", "import", tmp_path)
    options = ("--disk", f"scsi0={disks[0]}", "--disk", "scsi1=none", "--network", "vmbr0=bridge:br0,vlan=7")
    output = cli.ok("vm", "import", tmp_path, *options, "--dry-run")
    assert "bridge:br0, VLAN 7, virtio, bc:24:11:00:00:18, ens18" in output
    assert "the disk scsi1, as requested" in output
    assert "db-example" not in cli.ok("vm", "list")


def test_an_interrupted_import_leaves_no_vm_and_no_data(cli, pool, vm_store):
    async def stream():
        yield frame(ImportHeader(vm=NewVm(name="cut", image="blank", running=False, disk_bytes=MIB)))
        yield frame(DiskWrite(disk="root", offset=0, length=4)) + b"data"

    async def attempt():
        async with Client(vm_store.endpoints, timeout=60) as client:
            await import_vm(client, "cut", stream(), None)

    before = set(pool.glob("snapshots/*"))
    with pytest.raises(ConfigError, match="ended too early"):
        asyncio.run(attempt())
    wait_until(lambda: set(pool.glob("snapshots/*")) == before, "the partial upload is deleted")
    assert "cut" not in cli.ok("vm", "list")


def test_a_copy_of_a_raw_volume_must_be_complete_and_is_never_probed(cli, disks, tmp_path):
    source = write_proxmox(tmp_path / "vm", *disks, "scsi0: local-lvm:vm-100-disk-1,size=7M\n")
    assert f"but the disk scsi0 has {7 * MIB}" in cli.fails("vm", "import", source)
    assert "begins like a qcow2" in cli.fails("vm", "import", source, "--disk", f"scsi0={source.parent}/vm-100-disk-1")


def test_a_qcow2_volume_that_was_exported_as_raw_is_refused_unless_allowed(cli, disks, tmp_path):
    source = export_by_the_manual(tmp_path / "vm", *disks, lambda script: script.replace("-f qcow2", "-f raw"))
    error = cli.fails("vm", "import", source)
    assert all(text in error for text in ("contains a qcow2 file", "but the disk scsi1 has", "--allow-mismatch scsi1"))
    output = cli.ok("vm", "import", source, "--allow-mismatch", "scsi1", "--dry-run")
    assert f"scsi1: {source}/vm-100-disk-0.qcow2" in output


def test_a_disk_on_another_datastore_is_not_guessed_and_every_file_is_listed(cli, disks, tmp_path):
    source = write_vmx(tmp_path / "erp", *disks)
    (source / "erp.vmx").write_text(VMX.replace("data.vmdk", "/vmfs/volumes/second/erp/base.vmdk"))
    assert "--disk scsi0:10=PATH" in cli.fails("vm", "import", source)
    command = "vm", "import", source, "--disk", f"scsi0:10={source}/data.vmdk", "--network", "none", "--dry-run"
    assert {file for files in cli.json(*command)["files"].values() for file in files} == set(map(str, source.iterdir()))
    os.truncate(extent := source / "data-s001.vmdk", extent.stat().st_size - 1)
    assert "data-s001.vmdk ends too early" in cli.fails(*command)


def test_a_file_must_have_the_size_and_format_that_its_ovf_states(cli, disks, tmp_path):
    write_ova(tmp_path / "erp", *disks)
    wrong = OVF.replace('id="f1"', 'id="f1" ovf:size="7"').replace('Id="d1"', 'Id="d1" ovf:format="urn:qcow"')
    (tmp_path / "erp/erp.ovf").write_text(wrong)
    assert "descriptor states 7; root.vmdk has the format vmdk" in cli.fails("vm", "import", tmp_path / "erp")


def test_notes_and_efi_variables_are_carried_over(cli, pool, disks, tmp_path):
    source = write_proxmox(tmp_path / "vm", *disks, "#Owner%3A Zo%C3%AB\nbios: ovmf\nefidisk0: a:vm-100-disk-2\n")
    assert "efidisk0, which was not found" in cli.ok("vm", "import", source, "--dry-run")
    (volume := source.with_name("vm-100-disk-2")).write_bytes(bytes(MIB))
    assert "not a variable store" in cli.ok("vm", "import", source, "--dry-run")
    variables = (bytes(32) + (528 << 10).to_bytes(8, "little") + b"_FVH").ljust(528 << 10, b"\xff")
    volume.write_bytes(variables.ljust(4 * MIB, b"\0"))
    assert import_into(pool, cli, source, "efi")[2].read_bytes() == variables
    assert "notes       The shop's database\n            Owner: Zoë\n" in cli.ok("vm", "show", "efi")
    cli.ok("vm", "set", "efi", "--notes", "")
    assert "Owner" not in cli.ok("vm", "show", "efi")


def test_a_damaged_ova_is_refused(cli, disks, tmp_path):
    ova = write_ova(tmp_path / "erp", *disks)
    ova.write_bytes(ova.read_bytes().replace(b">512<", b">256<"))
    assert "does not match its checksum" in cli.fails("vm", "import", ova, "--network", "lan")
    os.truncate(ova, 20000)
    assert "is damaged" in cli.fails("vm", "import", ova)


def test_a_disk_must_be_complete_and_stay_within_its_directory(cli, disks, tmp_path):
    source = write_vmx(tmp_path / "erp", *disks)
    os.truncate(source / "base-flat.vmdk", MIB)
    assert "is shorter than" in cli.fails("vm", "import", source)
    (source / "base-flat.vmdk").unlink()
    (source / "base-flat.vmdk").symlink_to(disks[0])
    assert "which is outside" in cli.fails("vm", "import", source)
    qemu_img("create", "-f", "qcow2", "-b", disks[0], "-F", "raw", source / "root.vmdk")
    assert "which is outside" in cli.fails("vm", "import", source)


@pytest.mark.parametrize("kind", ["qcow2", "vmdk"])
@pytest.mark.parametrize("short", ["base", "top"])
def test_a_truncated_layer_is_refused_although_another_layer_is_larger(tmp_path, kind, short):
    base, top, raw = tmp_path / f"base.{kind}", tmp_path / f"top.{kind}", tmp_path / "content.raw"
    raw.write_bytes(b"b" * (8 * MIB) + bytes(8 * MIB))
    qemu_img("convert", "-f", "raw", "-O", kind, raw, base)
    raw.write_bytes(b"b" * (8 * MIB) + b"t" * (8 * MIB))
    qemu_img("create", "-f", kind, "-b", base.name, "-F", kind, top)
    layer = {"driver": "raw", "offset": 8 * MIB, "file": {"driver": "file", "filename": str(raw)}}
    target = {"driver": "raw", "offset": 8 * MIB, "file": {"driver": kind, "file": {"filename": str(top)}}}
    qemu_img("convert", "-n", f"json:{json.dumps(layer)}", f"json:{json.dumps(target)}")
    assert DiskData(inspect_disk(FileRange(top.name, top), tmp_path)).data_bytes == 16 * MIB
    os.truncate(tmp_path / f"{short}.{kind}", 2 * MIB)
    with pytest.raises(SourceError, match=f"{short}.{kind} ends too early"):
        DiskData(inspect_disk(FileRange(top.name, top), tmp_path))


@pytest.mark.parametrize("options", ["extended_l2=on", "preallocation=metadata"])
def test_a_qcow2_file_counts_as_truncated_only_if_it_lacks_allocated_data(disks, tmp_path, options):
    qemu_img("convert", "-f", "raw", "-O", "qcow2", "-o", options, disks[1], image := tmp_path / "a.qcow2")
    assert DiskData(inspect_disk(FileRange(image.name, image), None)).size_bytes == len(DATA)
    os.truncate(image, image.stat().st_size - 512)
    with pytest.raises(SourceError, match="ends too early"):
        DiskData(inspect_disk(FileRange(image.name, image), None))


@pytest.mark.parametrize("short", ["a-s001.vmdk", "b-s001.vmdk"])
def test_a_truncated_extent_is_refused_although_another_extent_is_larger(tmp_path, short):
    raw, disk = tmp_path / "content.raw", tmp_path / "a.vmdk"
    for name, size_bytes in (("a", 6 * MIB), ("b", 12 * MIB)):
        raw.write_bytes(b"x" * size_bytes)
        qemu_img("convert", "-O", "vmdk", "-o", "subformat=twoGbMaxExtentSparse", raw, tmp_path / f"{name}.vmdk")
    disk.write_text(disk.read_text().replace('"a-s001.vmdk"', '"a-s001.vmdk"\nRW 24576 SPARSE "b-s001.vmdk"'))
    assert DiskData(inspect_disk(FileRange(disk.name, disk), tmp_path)).data_bytes == 18 * MIB
    os.truncate(tmp_path / short, 2 * MIB)
    with pytest.raises(SourceError, match=f"{short} ends too early"):
        DiskData(inspect_disk(FileRange(disk.name, disk), tmp_path))


@pytest.mark.parametrize(
    ("name", "content", "kind"),
    [
        ("a.vma", b"VMA\0" + bytes(600), "vzdump"),
        ("a.vma.gz", gzip.compress(b"VMA\0" + bytes(600)), "vzdump"),
        ("a.img", b"7z\xbc\xaf'\x1c" + bytes(600), "7-Zip"),
    ],
    ids=["vma", "compressed", "7z"],
)
def test_an_archive_is_refused_by_name(cli, tmp_path, name, content, kind):
    (archive := tmp_path / name).write_bytes(content)
    (tmp_path / "100.conf").write_text(PROXMOX)
    assert kind in cli.fails("vm", "import", archive)
    assert kind in cli.fails("image", "import", archive, "--as", "a", "--data-disk")
    assert "not a disk" in cli.fails("vm", "import", tmp_path, "--disk", f"scsi0={archive}")


@pytest.mark.parametrize("text", [OVF, VMX, PROXMOX], ids=["ovf", "vmx", "proxmox"])
def test_a_configuration_is_not_an_image(cli, tmp_path, text):
    (tmp_path / "vm").write_text(text)
    assert "plasma vm import" in cli.fails("image", "import", tmp_path / "vm", "--as", "a", "--data-disk")


def test_cloud_init_options_reach_the_record_and_change_separately(cli, vm_store, tmp_path):
    def stored():
        with SyncClient(vm_store.endpoints, timeout=60) as client:
            return [json.loads(client.get(prefix + "101").first.value) for prefix in (VMS, SEEDS)]

    launch, password = ("--stopped", "--network", "bridge:br0", "--ip", "192.0.2.5/24"), ("--guest-password-file", "-")
    cli.ok("vm", "create", "ticker", "101", *launch, "--guest-user", "ann", *password, input="0123\n")
    spec, seed = stored()
    assert bcrypt.checkpw(b"0123", seed["password_hash"].encode())
    assert "101 already has the address" in cli.fails("vm", "create", "ticker", "102", *launch)
    cli.ok("vm", "set", "101", "--ip", "192.0.2.6/24", *password, input="0123\n")
    assert stored() == [spec | {"ip": ["192.0.2.6/24"]}, seed]
    (tmp_path / "user-data").write_text("#cloud-config\n")
    cli.ok("vm", "set", "101", "--cloud-init", tmp_path / "user-data")
    assert stored()[1] == seed | {"user_data": "#cloud-config\n"}


def test_a_disk_with_a_changed_parent_or_an_external_data_file_is_refused(tmp_path):
    base, top, split = (tmp_path / name for name in ("base.vmdk", "top.vmdk", "split.qcow2"))
    base.write_text('CID=2\ncreateType="vmfs"')
    top.write_text('parentCID=1\ncreateType="vmfs"\nparentFileNameHint="base.vmdk"')
    qemu_img("create", "-f", "qcow2", "-o", f"data_file={tmp_path / 'data'}", split, "1M")
    for disk, problem in ((top, "changed after its snapshot"), (split, "external data file")):
        with pytest.raises(SourceError, match=problem):
            inspect_disk(FileRange(disk.name, disk), tmp_path)

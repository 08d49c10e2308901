"""A guest's cloud-init disk and NIC."""

import asyncio
import io
from collections.abc import Iterator
from pathlib import Path

import pycdlib
import pytest
from host_rig import World

from plasmacloud.client import Client
from plasmacloud.vmc.host.qemu.command_line import UnusableSpecError
from plasmacloud.vmc.host.qemu.seed_disk import prepare_seed, seed_image
from plasmacloud.vmc.model.cloud_init import digest
from plasmacloud.vmc.model.records import SEEDS, CloudInit, Phase, RunState, VmSpec, encode_record
from support.wait import DEADLINE_S, wait_until

SEED = CloudInit(user_data="#cloud-config\n")

LABEL_READER = bytes.fromhex(
    "fc 31 c0 8e d8"  #   cld; xor ax, ax; mov ds, ax
    "be 1e 7c b2 81"  #   mov si, packet; mov dl, 0x81   the second disk
    "b4 42 cd 13"  #      mov ah, 0x42; int 0x13         read
    "be 28 7e b9 06 00"  # mov si, 0x7e28; mov cx, 6     where ISO 9660 has its label
    "ac ba f8 03 ee"  #   next: lodsb; mov dx, 0x3f8; out dx, al
    "e2 f9"  #            loop next
    "f4 eb fd"  #         stop: hlt; jmp stop
    "10 00 01 00 00 7e 00 00 40 00 00 00 00 00 00 00"  # packet: one sector, to 0x7e00, from sector 64
)


@pytest.fixture
def world(shared_world: World) -> Iterator[World]:
    """Provide a host whose guest prints the label of its second disk."""
    with shared_world.pool.disk.open("r+b") as disk:
        disk.write(LABEL_READER.ljust(510, b"\0") + b"\x55\xaa")
    return shared_world


def test_the_image_has_the_files_under_names_for_linux_and_windows() -> None:
    image = pycdlib.PyCdlib()
    image.open_fp(io.BytesIO(seed_image({"user-data": b"#cloud-config\n", "meta-data": b"instance-id: x\n"})))
    for kind in ("rr_path", "joliet_path"):
        read = io.BytesIO()
        image.get_file_from_iso_fp(read, **{kind: "/user-data"})
        assert read.getvalue() == b"#cloud-config\n"
    assert image.pvd.volume_identifier.strip() == b"cidata"


def test_a_guest_reads_the_disk_of_cloud_init_and_cannot_write_it(world: World) -> None:
    world.client.put(SEEDS + world.vm, encode_record(SEED))
    left = world.host.data_dir / "vms" / "other-00000000.g1.seed"
    left.write_bytes(b"of a guest that was prepared and never began")
    world.launch(cloud_init=digest(SEED))
    world.wait_until(RunState.RUNNING)
    wait_until(lambda: not left.exists(), "nobody's secrets are left behind")
    console = next(world.host.data_dir.glob("vms/*.console"))
    wait_until(lambda: b"cidata" in console.read_bytes(), "the guest has read the label")
    nodes = {node["node-name"]: node["ro"] for node in world.ask_qemu("query-named-block-nodes")}
    assert (nodes["seed"], nodes["disk"]) == (True, False)
    (file,) = world.host.data_dir.glob("vms/*.seed")
    assert file.stat().st_mode & 0o077 == 0, "it may hold secrets"
    world.set_phase(Phase.STOPPING)
    world.wait_until(RunState.ENDED)
    wait_until(lambda: not file.exists(), "the keeper's file thread has removed the seed disk")


def test_missing_cloud_init_data_fails_the_start_with_the_reason(world: World) -> None:
    world.client.delete(SEEDS + world.vm)
    world.launch(cloud_init=digest(SEED))
    assert (
        world.wait_until(RunState.ENDED).status == "clock: its cloud-init data in the store is missing or has changed"
    )


def test_an_unwritable_cloud_init_disk_fails_the_start_with_the_reason(world: World) -> None:
    spec = VmSpec(name=world.vm, uuid=world.uuid, image="ticker", cloud_init=digest(SEED))
    world.client.put(SEEDS + world.vm, encode_record(SEED))

    async def prepare() -> None:
        async with Client(world.store.endpoints, timeout=DEADLINE_S) as client:
            await prepare_seed(client, Path("/dev/null"), spec, 1)

    with pytest.raises(UnusableSpecError, match="clock: cannot write its cloud-init disk: Not a directory"):
        asyncio.run(prepare())


def test_a_guest_gets_a_nic_on_the_user_network(world: World) -> None:
    world.launch(network="user")
    world.wait_until(RunState.RUNNING)
    said = world.ask_qemu("human-monitor-command", **{"command-line": "info network"})
    mac = ":".join(("52:54:00", world.uuid[:2], world.uuid[2:4], world.uuid[4:6]))
    assert f"model=virtio-net-pci,macaddr={mac}" in said
    assert "type=user" in said

"""Which directories count as encrypted on a fake sysfs tree, and what `require-encryption` and the doctor say."""

from pathlib import Path

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.cluster.roles import read_server
from plasmacloud.cluster import encryption
from plasmacloud.cluster.records import MachineStatus
from plasmacloud.operations.health.encryption import report_encryption

DEVICES = {  # Each has its device-mapper UUID and the devices beneath it.
    "sda": ("", []),
    "luks": ("CRYPT-LUKS2-1", ["sda"]),
    "lvm": ("LVM-1", ["luks"]),
    "raid": ("", ["luks", "sda"]),
    "verity": ("CRYPT-VERITY-1", ["sda"]),
}
MOUNTS = {"/": "sda", "/x/lvm": "lvm", r"/x/a\040b": "luks", "/x/raid": "raid", "/x/verity": "verity", "/x/nfs": "0:50"}
MOUNTS |= {"/x/outer": "luks", "/x/outer/disks": "sda"}


@pytest.fixture(autouse=True)
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    block = tmp_path / "sys/class/block"
    links = {tmp_path / "sys/dev/block": block, tmp_path / "sys/fs/btrfs/1/devices/lvm": block / "lvm"}
    for name, (uuid, beneath) in DEVICES.items():
        (block / name / "dm").mkdir(parents=True)
        (block / name / "dm/uuid").write_text(uuid)
        links |= {block / name / "slaves" / each: block / each for each in beneath}
    for link, target in links.items():
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(target)
    (tmp_path / "proc/self").mkdir(parents=True)
    lines = [f"1 1 {device} / {point} rw shared:1 - ext4 source rw\n" for point, device in MOUNTS.items()]
    (tmp_path / "proc/self/mountinfo").write_text("".join(lines) + "1 1 0:51 / /x/btrfs rw - btrfs /dev/lvm rw\n")
    devices = encryption.BlockDevices(tmp_path)
    monkeypatch.setattr(encryption, "BlockDevices", lambda: devices)
    return tmp_path


def test_a_directory_is_encrypted_only_if_every_device_beneath_it_is() -> None:
    names = ("lvm/new", "a b", "btrfs", "outer/other", "lvm2", "raid", "verity", "nfs", "outer")
    assert tuple(name for name in names if encryption.BlockDevices().encrypts(Path("/x", name))) == names[:4]


def test_require_encryption_names_each_plain_directory(root: Path) -> None:
    config = 'require-encryption = true\ndata-dir = "/x/lvm"\n[store]\n{}\n[pool]\ndrive = ["hdd:{}"]\n'
    (file := root / "server.toml").write_text(config.format("", "/x/a b"))
    read_server(file)
    file.write_text(config.format('wal-dir = "/x/wal"', "/x/raid"))
    with pytest.raises(ConfigError, match=r"not on LUKS: /x/raid, /x/wal$"):
        read_server(file)


def test_the_doctor_reports_each_machine(root: Path) -> None:
    def machine(name: str, directory: str, swap: str) -> MachineStatus:
        (root / "proc/swaps").write_text(f"Filename Type\n/dev/zram0 partition\n/dev/{swap} partition\n")
        return MachineStatus(name=name, program="", url="", encrypted=encryption.survey([["--data-dir", directory]]))

    machines = [machine("a", "/x/lvm", "lvm"), machine("b", "/x/lvm", "sda"), machine("c", "/x/nfs", "lvm")]
    assert [f"{each.subject} {each.says}" for each in report_encryption(machines)] == [
        "the data of a is encrypted at rest",
        "the data of b is encrypted at rest, except for swap",
        "the data of c is not encrypted at rest",
    ]

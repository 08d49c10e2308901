"""A running VM with two volumes is backed up, booted for a test, deleted and restored."""

import json
import re
from pathlib import Path

import pytest
from host_rig import HostCluster

from plasmacloud.guests.ticker import read_disk
from support.store import Store
from support.wait import wait_until


@pytest.mark.extended
@pytest.mark.timeout(400)
def test_a_restored_vm_keeps_its_identity_volumes_and_groups(store: Store, tmp_path: Path) -> None:
    place, disks = tmp_path / "backups", tmp_path / "pool" / "disks"
    cluster = HostCluster(tmp_path, store)
    plasma, files = cluster.plasma, cluster.hosts["h1"].data_dir / "vms"

    def identity(vm: str) -> tuple[bytes, str]:
        uuid = json.loads(plasma("vm", "show", vm, "-o", "json"))["uuid"]
        seed = next(files.glob(f"{vm}-*.seed")).read_bytes()
        return re.findall(rb"instance-id: (\S+)", seed)[0], uuid

    (tmp_path / "user-data").write_text("#cloud-config\n")
    with cluster:
        plasma("network", "group", "create", "db", "--member", "erp", "--allow", "tcp/22", "--no-wait")
        plasma("vm", "create", "ticker", "erp", "--cloud-init", tmp_path / "user-data", "--stopped")
        plasma("vm", "disk", "create", "erp", "8M", "--name", "data")
        plasma("vm", "start", "erp")
        wait_until(lambda: any(read_disk(disk).state for disk in disks.glob("erp-*.raw")), "its first boot is on disk")
        before = identity("erp")
        assert "vms/erp has no recent backup" in plasma("doctor", exit_code=1)

        plasma("backup", "run", "--unencrypted", place, "--boot", "erp", "--boot-expect", "boot 0*2")
        plasma("backup", "sealing-key", "export", tmp_path / "sealing.key")
        plasma("backup", "sealing-key", "import", "--key-file", tmp_path / "sealing.key")
        assert "no recent backup" not in plasma("backup", "status")
        assert "boot-check" not in plasma("vm", "list") + plasma("image", "list")
        plasma("backup", "fetch", place, "--of", "vms/erp", "--item", "data", "--to", tmp_path / "data.qcow2")
        assert (tmp_path / "data.qcow2").read_bytes().startswith(b"QFI")

        plasma("vm", "delete", "erp", "--force", "--purge")
        plasma("network", "group", "delete", "db", "--no-wait")
        plasma("backup", "restore-vm", place, "erp", "--start")
        plasma("backup", "restore-vm", place, "erp", "--as", "copy", "--start")
        assert identity("erp") == before
        assert identity("copy")[0] == before[0]
        assert identity("copy")[1] != before[1]
        assert 'members = ["erp", "copy"]' in plasma("network", "export")
        assert "restore-" not in plasma("image", "list")
        root, data = sorted(disks.glob("erp-*.raw"), key=lambda file: len(file.name))
        assert data.stat().st_size == 8 << 20
        wait_until(lambda: read_disk(root).state.boot == 2, "its second boot")  # type: ignore[union-attr]

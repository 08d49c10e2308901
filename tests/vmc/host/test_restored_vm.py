"""A running VM with two volumes is backed up, booted for a test, deleted and restored."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from host_rig import Host, Store, accelerator_proof, eventually, qemu_or_skip

from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.guests.ticker import read_disk


@pytest.mark.extended
@pytest.mark.timeout(400)
def test_it_keeps_its_identity_volumes_and_groups(store: Store, tmp_path: Path) -> None:
    qemu, place, disks = qemu_or_skip(), tmp_path / "backups", tmp_path / "pool" / "disks"
    program = [sys.executable, "-m", "plasmacloud", "--endpoints", ",".join(store.endpoints)]

    def plasma(*arguments: str | Path, code: int = 0) -> str:
        done = subprocess.run([*program, *arguments], capture_output=True, text=True, timeout=150, check=False)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def identity(vm: str) -> tuple[bytes, str]:
        uuid = json.loads(plasma("vm", "show", vm, "-o", "json"))["uuid"]
        seed = next((host.data_dir / "vms").glob(f"{vm}-*.seed")).read_bytes()
        return re.findall(rb"instance-id: (\S+)", seed)[0], uuid

    host = Host(tmp_path, store, "h1")
    host.data_dir.mkdir(mode=0o700)
    (host.data_dir / "accelerator.json").write_bytes(accelerator_proof(qemu.system))
    argv = [*program, "pool", "serve", "--data-dir", str(disks.parent), "--listen", f"127.0.0.1:{free_ports(1)[0]}"]
    pool = ManagedProcess("pool", argv, log_path=tmp_path / "pool.log")
    (tmp_path / "user-data").write_text("#cloud-config\n")
    try:
        pool.start()
        host.process.start()
        eventually("host and pool are there", lambda: " ready " in plasma("host", "list") and disks.exists())
        plasma("network", "group", "create", "db", "--member", "erp", "--allow", "tcp/22", "--no-wait")
        plasma("vm", "launch", "ticker", "erp", "--cloud-init", tmp_path / "user-data", "--stopped")
        plasma("vm", "disk", "add", "erp", "8M", "--name", "data")
        plasma("vm", "start", "erp")
        before = identity("erp")
        assert "vms/erp has no recent backup" in plasma("doctor", code=1)

        plasma("backup", "run", place, "--boot", "erp", "--boot-expect", "boot 0*2")
        assert "no recent backup" not in plasma("backup", "status")
        assert "boot-check" not in plasma("vm", "list") + plasma("image", "list")
        plasma("backup", "fetch", place, "--of", "vms/erp", "--item", "data", "--to", tmp_path / "data.qcow2")
        assert (tmp_path / "data.qcow2").read_bytes().startswith(b"QFI")

        plasma("vm", "delete", "erp", "--force")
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
        eventually("its second boot", lambda: read_disk(root).state.boot == 2)  # type: ignore[union-attr]
    finally:
        host.process.kill()
        pool.kill()

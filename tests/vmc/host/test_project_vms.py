"""Real guests of two projects with the same names, on one host and one pool: networks, images, quotas and backups."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import pytest
from host_rig import Host, Store, accelerator_proof, eventually, qemu_or_skip

from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.client import Client, SyncClient
from plasmacloud.common.authorization.records import PROJECTS
from plasmacloud.guests import caller
from plasmacloud.iam.plans import IamError
from plasmacloud.iam.project_contents import release_project

LONG_PROJECT = "p" * 32
LONGEST = f"{'v' * 27}@{LONG_PROJECT}"


@pytest.mark.extended
@pytest.mark.timeout(400)
def test_guests_of_two_projects(store: Store, tmp_path: Path) -> None:
    qemu, place, pool_dir = qemu_or_skip(), tmp_path / "backups", tmp_path / "pool"
    program = [sys.executable, "-m", "plasmacloud", "--endpoints", ",".join(store.endpoints)]

    def plasma(*arguments: str | Path, fails: bool = False) -> str:
        done = subprocess.run([*program, *arguments], capture_output=True, text=True, timeout=150, check=False)
        assert bool(done.returncode) == fails, done.stdout + done.stderr
        return done.stdout + done.stderr

    def heard(vm: str) -> set[str]:
        """Return the guests whose frames a guest has received."""
        return {call.sender for call in caller.read_calls(next(files.glob(f"{vm}-*.console")).read_bytes())}

    async def release() -> None:
        async with Client(store.endpoints) as client:
            await release_project(client, "shop")

    with SyncClient(store.endpoints) as client:
        for project in ("shop", LONG_PROJECT):
            client.put(PROJECTS + project, json.dumps({"name": project}))
    host = Host(tmp_path, store, "h1")
    host.data_dir.mkdir(mode=0o700)
    (host.data_dir / "accelerator.json").write_bytes(accelerator_proof(qemu.system))
    argv = [*program, "pool", "serve", "--data-dir", str(pool_dir), "--listen", f"127.0.0.1:{free_ports(1)[0]}"]
    pool, files = ManagedProcess("pool", argv, log_path=tmp_path / "pool.log"), host.data_dir / "vms"
    (image := tmp_path / "gold.raw").write_bytes(caller.IMAGE.ljust(1 << 20, b"\0"))
    (seed := tmp_path / "user-data").write_text("#cloud-config\n")
    try:
        pool.start()
        host.process.start()
        eventually("host and pool are there", lambda: " ready " in plasma("host", "list") and pool_dir.exists())
        plasma("quota", "set", "shop", "--disk", "3MiB")
        plasma("image", "import", image, "--as", "gold@shop")
        plasma("vm", "launch", "gold", "web@shop", "--network", "lan", "--cloud-init", seed)
        assert b"local-hostname: web\n" in next(files.glob("web@shop-*.seed")).read_bytes()
        plasma("vm", "launch", "caller", LONGEST, "--network", "lan")
        plasma("vm", "nic", "add", LONGEST, "n" * 32)
        plasma("vm", "clone", "web@shop", "copy")
        eventually("the guests of one project hear each other", lambda: heard("web@shop") and heard("copy@shop"))
        assert (len(heard("web@shop")), len(heard("copy@shop")), heard(LONGEST)) == (1, 1, set())

        assert "3 MiB of 3 MiB" in plasma("quota", "show").replace(".0", "")
        assert "quota for disk" in plasma("vm", "clone", "web@shop", "third", fails=True)
        assert "quota for disk" in plasma("image", "import", image, "--as", "more@shop", fails=True)
        plasma("backup", "run", place, "--boot", "web@shop", "--boot-expect", "no card")
        assert "quota for disk" in plasma("backup", "restore-vm", place, "web@shop", "--as", "old", fails=True)
        plasma("vm", "delete", "copy@shop", "--force")
        assert "restored old@shop" in plasma("backup", "restore-vm", place, "web@shop", "--as", "old", "--start")
        plasma("backup", "restore-vm", place, "web@shop", "--as", f"web@{LONG_PROJECT}", "--start")
        eventually("each restored guest is on its project's network", lambda: heard("old@shop") and heard(LONGEST))
        assert heard(LONGEST).isdisjoint(heard("old@shop") | heard("web@shop"))
        assert "restore-" not in plasma("image", "list")
        with pytest.raises(
            IamError, match=r"the image gold, the VM old, the VM web|the VM old, the VM web, the image gold"
        ):
            asyncio.run(release())
    finally:
        host.process.kill()
        pool.kill()

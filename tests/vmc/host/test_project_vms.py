"""Real guests of two projects with the same names, on one host and one pool: networks, images, quotas and backups."""

import asyncio
import json
from pathlib import Path

import pytest
from host_rig import HostCluster

from plasmacloud.client import Client, SyncClient
from plasmacloud.guests import caller
from plasmacloud.iam.plans import IamError
from plasmacloud.iam.project_contents import release_project
from plasmacloud.identity.records import PROJECTS
from support.caller_output import read_calls
from support.store import Store
from support.wait import DEADLINE_S, wait_until

LONG_PROJECT = "p" * 32
LONGEST = f"{'v' * 27}@{LONG_PROJECT}"


@pytest.mark.extended
@pytest.mark.timeout(400)
def test_projects_have_separate_networks_images_quotas_and_backups(store: Store, tmp_path: Path) -> None:
    place = tmp_path / "backups"
    cluster = HostCluster(tmp_path, store)
    plasma, files = cluster.plasma, cluster.hosts["h1"].data_dir / "vms"

    def heard(vm: str) -> set[str]:
        """Return the guests whose frames a guest has received."""
        return {call.sender for call in read_calls(next(files.glob(f"{vm}-*.console")).read_bytes())}

    async def release() -> None:
        async with Client(store.endpoints, timeout=DEADLINE_S) as client:
            await release_project(client, "shop")

    with SyncClient(store.endpoints, timeout=DEADLINE_S) as client:
        for project in ("shop", LONG_PROJECT):
            client.put(PROJECTS + project, json.dumps({"name": project}))
    (image := tmp_path / "gold.raw").write_bytes(caller.IMAGE.ljust(1 << 20, b"\0"))
    (seed := tmp_path / "user-data").write_text("#cloud-config\n")
    with cluster:
        plasma("quota", "set", "shop", "--disk", "3MiB")
        plasma("image", "import", image, "--as", "gold@shop")
        plasma("vm", "create", "gold", "web@shop", "--network", "lan", "--cloud-init", seed)
        assert b"local-hostname: web\n" in next(files.glob("web@shop-*.seed")).read_bytes()
        plasma("vm", "create", "caller", LONGEST, "--network", "lan")
        plasma("vm", "nic", "add", LONGEST, "n" * 32)
        plasma("vm", "clone", "web@shop", "copy", "--start")
        wait_until(lambda: heard("web@shop") and heard("copy@shop"), "the guests of one project hear each other")
        assert (len(heard("web@shop")), len(heard("copy@shop")), heard(LONGEST)) == (1, 1, set())

        assert "3 MiB of 3 MiB" in plasma("quota", "show").replace(".0", "")
        assert "quota for disk" in cluster.cli.fails("vm", "clone", "web@shop", "third")
        assert "quota for disk" in cluster.cli.fails("image", "import", image, "--as", "more@shop")
        plasma("backup", "run", "--unencrypted", place, "--boot", "web@shop", "--boot-expect", "no card")
        assert "quota for disk" in cluster.cli.fails("backup", "restore-vm", place, "web@shop", "--as", "old")
        plasma("vm", "delete", "copy@shop", "--force")
        assert "restored old@shop" in plasma("backup", "restore-vm", place, "web@shop", "--as", "old", "--start")
        plasma("backup", "restore-vm", place, "web@shop", "--as", f"web@{LONG_PROJECT}", "--start")
        wait_until(lambda: heard("old@shop") and heard(LONGEST), "each restored guest is on its project's network")
        assert heard(LONGEST).isdisjoint(heard("old@shop") | heard("web@shop"))
        assert "restore-" not in plasma("image", "list")
        with pytest.raises(
            IamError, match=r"the image gold, the VM old, the VM web|the VM old, the VM web, the image gold"
        ):
            asyncio.run(release())

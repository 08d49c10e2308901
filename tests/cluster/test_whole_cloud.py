"""A closed cloud with every role but the network and notifications, whose backups go to its own S3 and come back.

Its servers start as they do in production, without the fork server, so a missing import fails this test.
"""

import pytest

from plasmacloud.guests.ticker import read_disk
from plasmacloud.sandbox.cloud.plan import DEFAULT_ROLES, roles
from support.cloud import Cloud, cloud_timeout

pytestmark = [pytest.mark.extended, pytest.mark.real_starts, cloud_timeout]

MACHINES = {
    "h1": roles(*DEFAULT_ROLES, objects={"copies": 1}),
    "h2": roles("pool", metrics={"copies": 1}),
}


def test_the_platform_keeps_its_metrics_and_backups_in_its_own_services(tmp_path):
    def boots(vm):
        return {tick.boot for disk in tmp_path.glob(f"*/pool/disks/{vm}-*.raw") for tick in read_disk(disk).ring}

    with Cloud(tmp_path, MACHINES) as cloud:
        cloud.start()
        plasma = cloud.on("h2")
        (tmp_path / "keys").write_text(plasma.ok("s3", "user", "create", "backup"))
        plasma.ok("s3", "bucket", "create", "safe", "--owner", "backup")
        plasma.ok("backup", "key", tmp_path / "key")
        cloud.wait_until(
            lambda: 'instance="h1"' in plasma("flaredb", "query", "plasma_s3_safe").stdout, "h1 is scraped"
        )
        cloud.wait_until(lambda: 'instance="h2"' in plasma("flaredb", "query", "up == 1").stdout, "h2 is scraped")
        plasma.ok("vm", "create", "ticker", "t1")
        cloud.wait_until(lambda: boots("t1"), "the guest writes")

        place = "s3://safe/cloud", "--s3-credentials", tmp_path / "keys", "--key-file", tmp_path / "key"
        assert plasma.ok("backup", "run", *place, "--vms", "*", "--metrics", "default").count("restored in") == 4
        assert "the oldest of 3 more" in plasma("status").stdout
        plasma.ok("vm", "stop", "t1", "--force")
        assert "copied into itself" in plasma("backup", "run", *place, "--buckets", "*").stderr
        plasma.ok("backup", "fetch", *place, "--of", "metrics/default", "--to", tmp_path / "samples")
        plasma.ok("flaredb", "tenant", "create", "back")
        plasma.ok("flaredb", "import", tmp_path / "samples", "--tenant", "back")
        assert 'instance="h2"' in plasma.ok("flaredb", "query", "up[1h]", "--tenant", "back")

        assert "VM t1 already exists" in plasma.fails("backup", "restore-vm", *place, "t1")
        plasma.ok("backup", "restore-vm", *place, "t1", "--as", "t2", "--start")
        cloud.wait_until(lambda: plasma.json("vm", "show", "t2")["state"] == "running", "the restored VM runs")
        cloud.wait_until(lambda: 2 in boots("t2"), "the restored guest continues from its first boot")

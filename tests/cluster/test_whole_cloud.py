"""Three machines with objects and metrics, all over TLS, whose backups go to S3 and come back."""

import pytest
from three_machines import NAMES, empty_cloud, found

from plasmacloud.guests.ticker import read_disk

pytestmark = pytest.mark.extended


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_platform_keeps_its_metrics_and_backups_in_its_own_services(tmp_path):
    with empty_cloud(tmp_path) as cloud:

        def plasma(*words):
            done = cloud.run("h2", *map(str, words))
            assert done.returncode == 0, done.stdout + done.stderr
            return done.stdout

        found(cloud, "store,pool,host,objects,metrics")
        (tmp_path / "keys").write_text(plasma("s3", "user", "add", "backup"))
        plasma("s3", "bucket", "create", "safe", "--owner", "backup")
        plasma("backup", "key", tmp_path / "key")
        cloud.until(
            lambda: len(cloud.ask("h2", "flaredb", "query", "plasma_s3_safe")["result"]) == len(NAMES), "scrape"
        )

        place = "s3://safe/cloud", "--s3-credentials", tmp_path / "keys", "--key-file", tmp_path / "key"
        assert plasma("backup", "run", *place, "--vms", "*", "--metrics", "default").count("restored in") == 4
        assert "the oldest of 3 more" in cloud.run("h2", "status").stdout
        assert "copied into itself" in cloud.run("h2", "backup", "run", *map(str, place), "--buckets", "*").stderr
        plasma("backup", "fetch", *place, "--of", "metrics/default", "--to", tmp_path / "samples")
        plasma("flaredb", "tenant", "create", "back")
        plasma("flaredb", "import", tmp_path / "samples", "--tenant", "back")
        assert 'instance="h3"' in plasma("flaredb", "query", "up[1h]", "--tenant", "back")

        assert "VM t1 already exists" in cloud.run("h2", "backup", "restore-vm", *map(str, place), "t1").stderr
        plasma("backup", "restore-vm", *place, "t1", "--as", "t2", "--start")
        cloud.until(lambda: cloud.ask("h2", "vm", "show", "t2")["state"] == "running", "restored VM")
        cloud.until(
            lambda: any(
                any(tick.boot > 1 for tick in read_disk(disk).ring) for disk in tmp_path.glob("*/data/pool/*/t2-*.raw")
            ),
            "second boot of its guest",
        )

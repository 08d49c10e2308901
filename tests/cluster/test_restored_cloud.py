"""All machines are lost: a new one begins with a backup, and others come in under the names of those that were."""

import json

from plasmacloud.sandbox.cloud.plan import roles
from support.cli import Cli
from support.cloud import Cloud, cloud_timeout
from support.store import ChainFire
from support.wait import DEADLINE_S


@cloud_timeout
def test_cluster_init_restores_the_store_from_a_backup_and_forgets_the_lost_machines(tmp_path):
    backups = tmp_path / "backups"
    with ChainFire(tmp_path / "old") as lost, lost.client() as client:
        machine = {"name": "n2", "address": "127.0.0.2", "key": "of its lost disk", "roles": ["host"]}
        client.put("greeting", "hello")
        client.put("/plasmacloud/cluster/v1/machines/n2", json.dumps(machine))
        Cli("--endpoints", lost.address).ok("backup", "run", "--unencrypted", backups)

    with Cloud(tmp_path, {"n1": roles("store")}) as cloud:
        cloud.init("n1", "--from-backup", backups)
        plasma = cloud.on("n1")
        assert plasma.ok("kv", "get", "greeting", "--print-value-only").strip() == "hello"
        (machine,) = plasma.json("cluster", "members")
        assert machine["name"] == "n1"
        assert machine["status"]["closed"]
        cloud.wait_for_log("n1", "The administrator is admin")
        assert cloud.servers["n1"].process.stop(DEADLINE_S) == 0, cloud.explain()

        again = "cluster", "init", *cloud.identity_flags("n1"), "--from-backup", backups
        assert "nothing was restored" in cloud.on("n1", process=True).fails(*again, exit_code=6)

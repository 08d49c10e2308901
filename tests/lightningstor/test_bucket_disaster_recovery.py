"""A disaster recovery of objects that had a separate metadata store, to a chosen point in time."""

import asyncio
import json
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

import msgspec
import pytest
from msgspec.structs import replace
from s3_cluster import ROOT, S3Cluster, keys, read

from plasmacloud.backup.creation import take_backup
from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.backup.lost_disks import declare_disks_lost, read_lost
from plasmacloud.backup.records import Backup
from plasmacloud.backup.restore import PointInTime
from plasmacloud.backup.selection import Selection
from plasmacloud.client import Client
from plasmacloud.common.s3_protocol.accounts import S3Account
from plasmacloud.control.silence import silence
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.sites.status import read_backlog
from support.wait import wait_until


@pytest.fixture
def webhook():
    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self):
            message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            server.keys.append(message["Records"][0]["s3"]["object"]["key"])
            self.send_response_only(204)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        server.keys = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def test_keys_and_intact_objects_of_the_chosen_time_come_back(tmp_path, webhook):
    place = FolderDestination(tmp_path / "nas")

    def call(work):
        async def connected():
            async with Client([cluster.endpoint], timeout=60) as client:
                return await work(client)

        return asyncio.run(connected())

    async def back_up(client):
        for name in ("objects/settings", "buckets/books", "buckets/damaged"):
            source = Selection(named=(), tls=None).source(name)
            backup = await take_backup(client, place.below(name), source, machine="n1", key=None, trial=True, keep=9)
        return PointInTime(backup.taken_ns)

    async def read_problem(client):
        return (await read_backlog(client, "books")).progress.problem

    with S3Cluster(tmp_path, "--copies", "1", long_leases=True) as cluster:
        cluster.start("n1")
        s3 = cluster.user("ann")
        for bucket in ("books", "damaged"):
            s3.create_bucket(Bucket=bucket)
            s3.put_object(Bucket=bucket, Key="ledger", Body=b"Monday")
        account = S3Account(endpoint=cluster.url(), access_key=ROOT[0], secret_key=ROOT[1])
        remote = records.RemoteBucket(account, "offsite", "", deletes=False)
        call(
            lambda client: Catalog(client, records.OPERATOR).update_bucket(
                "books", lambda it: replace(it, remote=remote)
            )
        )
        monday = call(back_up)
        s3.put_object(Bucket="books", Key="ledger", Body=b"Tuesday")
        call(back_up)
        min(tmp_path.glob("nas/buckets/damaged/chunks/*/*")).unlink()
        cluster.kill_all()
        (tmp_path / "n1").rename(tmp_path / "lost")
        link = records.StoreLink(endpoints=[cluster.url().removeprefix("http://")])  # Nothing listens there now.
        call(lambda client: client.put(records.STORE, msgspec.json.encode(link)))
        assert call(lambda client: declare_disks_lost(client, monday)) == ["objects/settings"]
        call(silence)

        cluster.start("n1")
        (root := cluster.client()).create_bucket(Bucket="offsite")
        root.create_bucket(Bucket="watched")
        cluster.run("s3", "webhook", "set", "hook", f"http://127.0.0.1:{webhook.server_port}/")
        events = {
            "QueueConfigurations": [{"QueueArn": "arn:minio:sqs::hook:webhook", "Events": ["s3:ObjectCreated:*"]}]
        }
        root.put_bucket_notification_configuration(Bucket="watched", NotificationConfiguration=events)
        root.put_object(Bucket="watched", Key="new")
        assert "'ledger': the chunk" in cluster.run("backup", "restore-all", place, code=9).stdout
        cluster.run("iam", "review", "--accept")
        assert read(s3, "books", "ledger") == b"Monday"
        assert list(call(read_lost)) == ["buckets/damaged"]
        cluster.run("backup", "restore-all", place, "--accept-loss", code=9)
        assert call(read_lost) == {}
        time.sleep(2.5)  # Without the silence, replication and webhooks would have had their turns by now.
        assert keys(root, "offsite") == webhook.keys == []
        cluster.run("backup", "resume", "--yes")
        wait_until(lambda: "new" in webhook.keys, "webhooks have resumed")
        wait_until(lambda: "restored from a backup" in call(read_problem), "replication waits for the operator")
        assert keys(root, "offsite") == []
        cluster.run("s3", "bucket", "replicate", "books", "s3://offsite", env=cluster.variables())
        wait_until(lambda: keys(root, "offsite") == ["ledger"], "replication has resumed")


def test_a_point_in_time_includes_the_backups_of_its_own_run():
    def select(*times):
        fields = {"name": "", "machine": "", "release": "", "size_bytes": 0, "sha256": ""}
        backups = [Backup(taken_ns=taken_ns, run_ns=run_ns, **fields) for taken_ns, run_ns in times]
        return [each.taken_ns for each in PointInTime(20, 30).select(backups)]

    assert select((31, 29), (25, 25), (21, 19), (11, 9)) == [21, 11]
    assert select((31, 0), (25, 0), (21, 0), (11, 0)) == [21, 11]
    assert select((31, 29)) == []

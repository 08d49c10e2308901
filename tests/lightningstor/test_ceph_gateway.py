"""`plasma s3 --ceph` against a real Ceph, which keeps its objects in memory."""

import json
import shutil
import subprocess
import uuid

import boto3
import pytest
from botocore.exceptions import ClientError

from plasmacloud.base.process import ManagedProcess, free_ports
from served_cluster import http
from support.cli import invoke
from support.wait import DEADLINE_S, wait_until

pytestmark = pytest.mark.extended

CONFIG = """[global]
fsid = {fsid}
mon host = v2:127.0.0.1:{monitor}
public addr = 127.0.0.1
cluster addr = 127.0.0.1
ms bind msgr1 = false
ms mon client mode = crc
auth cluster required = none
auth service required = none
auth client required = none
run dir = {here}
crash dir = {here}
admin socket =
log file =
mon cluster log file = {here}/cluster.log
mon data = {here}/mon
mon data avail crit = 0
paxos propose interval = 0.05
osd data = {here}/osd
osd objectstore = memstore
osd pool default size = 1
osd pool default pg num = 1
osd crush chooseleaf type = 0
rgw data = {here}
rgw thread pool size = 8
rgw frontends = beast endpoint=127.0.0.1:{gateway}
[mon]
public addr = v2:127.0.0.1:{monitor}
"""


@pytest.fixture
def ceph(tmp_path):
    """The file with its administrator's key."""
    if not all(map(shutil.which, ("ceph-mon", "ceph-osd", "radosgw"))):
        pytest.skip("there is no Ceph (on Debian: apt-get install ceph-mon ceph-osd radosgw)")
    (monitor, gateway), config, daemons = free_ports(2), tmp_path / "ceph.conf", []
    config.write_text(CONFIG.format(fsid=uuid.uuid4(), here=tmp_path, monitor=monitor, gateway=gateway))
    (tmp_path / "osd").mkdir()

    def run(line):
        subprocess.run([*line.split(), "-c", config], check=True, timeout=DEADLINE_S)

    def start(line):
        daemons.append(ManagedProcess(line, [*line.split(), "-d", "-c", str(config)], log_path=tmp_path / "ceph.log"))
        daemons[-1].start()

    try:
        run("ceph-mon -i a --mkfs")
        start("ceph-mon -i a")
        run(f"ceph osd create {(osd := uuid.uuid4())}")
        run(f"ceph-osd -i 0 --mkfs --osd-uuid {osd}")
        start("ceph-osd -i 0")
        key = "--access-key boss --secret secret --caps users=*;buckets=*;metadata=read"
        run(f"radosgw-admin user create --uid boss --display-name boss {key}")
        start("radosgw")
        wait_until(lambda: http(f"http://127.0.0.1:{gateway}/")[0] == 200, "the gateway answers")
        file = tmp_path / "ceph.ini"
        keys = "aws_access_key_id = boss\naws_secret_access_key = secret"
        file.write_text(f"endpoint_url = http://127.0.0.1:{gateway}\n{keys}")
        yield file
    finally:
        for daemon in daemons:
            daemon.kill()


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_users_buckets_and_quotas_are_managed_on_a_ceph_gateway(ceph):
    def enter(line, *, fails=False, **more):
        done = invoke("s3", "--ceph", str(ceph), *line.split(), **more)
        assert bool(done.exit_code) == fails, done.output
        return done.output

    enter("bucket create photos --owner ann --quota 8KiB --versioning")
    key = json.loads(enter("user create ann --secret-file - -o json", input="a+b/c&d=e-secret\n"))
    ann = boto3.client("s3", "us-east-1", endpoint_url=key.pop("endpoint_url"), **{f"aws_{it}": key[it] for it in key})
    assert "VersionId" in ann.put_object(Bucket="photos", Key="small", Body=b"12345")
    with pytest.raises(ClientError, match="QuotaExceeded"):
        ann.put_object(Bucket="photos", Key="large", Body=bytes(9000))
    (row,) = json.loads(enter("bucket list -o json"))
    assert [row[it] for it in ("owner", "quota_bytes", "versions", "size_bytes")] == ["ann", 8192, 1, 5]
    enter("bucket set photos --quota 0B")
    ann.put_object(Bucket="photos", Key="large", Body=bytes(9000))
    assert enter("user list").count("ann") == 1
    for line, words in (
        ("bucket create photos", "already"),
        ("bucket create photos/small", "name"),
        ("bucket delete photos", "BucketNotEmpty"),
        ("bucket set photos --owner bob", "would be unable to read"),
        ("bucket set none --quota 1MiB", "NoSuchBucket"),
        ("user create bob --access-key boss", "already"),
        ("user create bob --policy readonly", "is not supported with --ceph"),
        ("heal", "is not supported with --ceph"),
    ):
        assert words in enter(line, fails=True), line
    enter("bucket create empty")
    enter("bucket delete empty")
    assert "1 buckets" in enter("status")
    enter("user delete ann")
    with pytest.raises(ClientError, match="InvalidAccessKeyId"):
        ann.list_buckets()
    ann.close()

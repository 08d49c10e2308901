"""The disaster recovery guide's steps restore a cluster from an unencrypted backup, which lacks all credentials."""

import base64

import boto3
import pytest
from botocore.config import Config

from plasmacloud.cluster.roles import IDENTITY_PORT, OBJECTS_PORT
from plasmacloud.sandbox.cloud.plan import roles
from support.cloud import Cloud, cloud_timeout

pytestmark = [pytest.mark.release("scenarios"), cloud_timeout]
PASSWORD = "seven quiet lanterns drift"


def s3_client(url, keys, ca=None):
    login = {"aws_access_key_id": keys["access_key_id"], "aws_secret_access_key": keys["secret_access_key"]}
    config = Config(proxies={}, retries={"max_attempts": 12})
    return boto3.client("s3", "us-east-1", endpoint_url=f"{url}:{OBJECTS_PORT}", verify=ca, config=config, **login)


def test_a_cluster_is_restored_from_nothing_but_an_unencrypted_backup_and_the_master_key(tmp_path):
    nas, master_key = tmp_path / "nas", tmp_path / "master.key"
    master_key.write_bytes(base64.b64encode(bytes(range(32))))
    objects = {"copies": 1, "encryption-key-file": str(master_key)}
    with Cloud(tmp_path / "old", {"n1": roles("store", "identity", objects=objects)}, tls=False) as cloud:
        cloud.start()
        plasma = cloud.on("n1")
        plasma.ok("iam", "init", "ann", "--new-password-file", "-", input=PASSWORD)
        keys = plasma.json("s3", "user", "create", "app")
        s3 = s3_client(f"http://{cloud.machines['n1'].address}", keys)
        s3.create_bucket(Bucket="pay")
        s3.put_object(Bucket="pay", Key="a", Body=b"salary", ServerSideEncryption="AES256")
        plasma.ok("backup", "run", "--unencrypted", nas)
    saved = next(nas.glob("*.backup")).read_bytes()
    assert not [each for each in (b"PRIVATE KEY", keys["secret_access_key"].encode(), b"argon2") if each in saved]

    with Cloud(tmp_path / "new", {"n1": roles("store", "identity")}, tls=False) as cloud:
        cloud.init("n1", "--from-backup", nas, "--disks-lost")
        assert "lacks passwords" in cloud.log("n1")
        plasma, url = cloud.on("n1"), f"https://{cloud.machines['n1'].address}"
        with next(cloud.directory.rglob("server.toml")).open("a") as config:
            config.write(f'\n[objects]\ncopies = 1\nencryption-key-file = "{master_key}"\n')
        plasma.ok("server", "--reload")
        plasma.ok("backup", "restore-all", nas)
        plasma.ok("iam", "review", "--accept")
        plasma.ok("iam", "init", "ann", "--again", "--new-password-file", "-", input=PASSWORD)
        ca = str(next(cloud.directory.rglob("ca.crt")))
        s3 = s3_client(url, plasma.json("s3", "user", "create", "app"), ca)
        assert s3.get_object(Bucket="pay", Key="a")["Body"].read() == b"salary"
        login = ("login", "ann", "--server", f"{url}:{IDENTITY_PORT}", "--ca", ca, "--password-file", "-")
        plasma.ok(*login, input=PASSWORD, env={"XDG_CONFIG_HOME": str(tmp_path / "home")})

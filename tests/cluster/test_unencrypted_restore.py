"""The disaster recovery guide's steps restore a cluster from an unencrypted backup, which lacks all credentials."""

import base64
import shutil

import boto3
import pytest
import zstandard
from botocore.config import Config

from plasmacloud.cluster.roles import IDENTITY_PORT, OBJECTS_PORT
from plasmacloud.lightningstor.records import WEBHOOKS
from plasmacloud.sandbox.cloud.plan import roles
from plasmacloud.vmc.model.records import SEEDS
from support.cloud import Cloud, cloud_timeout

pytestmark = [pytest.mark.release("scenarios"), cloud_timeout]
PASSWORD = "seven quiet lanterns drift"
MARKER = "marker-7c1e52"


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


def readable_bytes(folder):
    """Return all that a destination shows without a key."""
    files = [each.read_bytes() for each in folder.rglob("*") if each.is_file()]
    unpack = zstandard.ZstdDecompressor().stream_reader
    return b"".join(
        unpack(it, read_across_frames=True).read() if it[:4] == zstandard.FRAME_HEADER else it for it in files
    )


def test_a_vms_secrets_are_sealed_and_return_with_the_exported_key(tmp_path):
    def await_tpm(vm, state):
        def is_restored():
            return [each.read_bytes() for each in cloud.directory.rglob(f"disks/{vm}-*@tpm-state.raw")] == [state]

        cloud.wait_until(is_restored, f"{vm} has the TPM state")

    def seed(vm):
        return plasma.ok("kv", "get", SEEDS + vm)

    nas, key, hook = tmp_path / "nas", tmp_path / "sealing.key", f"https://hook.test/{MARKER}"
    (user_data := tmp_path / "user-data").write_text(f"#cloud-config\npassword: {MARKER}\n")
    table = {"to": nas, "store-only": True, "unencrypted": True}
    machine = {"pool": {"replicas": 1}, "objects": {"copies": 1}}
    nas.mkdir()
    with Cloud(tmp_path / "old", {"n1": roles("store", "host", backup=table, **machine)}, tls=False) as cloud:
        cloud.start()
        plasma = cloud.on("n1")
        plasma.ok("s3", "webhook", "set", "chat", hook)
        for vm in ("db", "web"):
            plasma.ok("vm", "create", "ticker", vm, "--memory", "32MiB", "--tpm", "--cloud-init", user_data)
            (file,) = cloud.directory.rglob(f"disks/{vm}-*@tpm-state.raw")
            cloud.wait_until(lambda file=file: b"PLSMTPM1" in file.read_bytes(), "the TPM has a state")
            plasma.ok("vm", "stop", vm, "--force")
        state = next(cloud.directory.rglob("disks/db-*@tpm-state.raw")).read_bytes()
        cloud.wait_until(
            lambda: any("took_s" in it.read_text() for it in nas.glob("store-*.json")), "the table has run"
        )
        plasma.ok("vm", "backup", "create", "db")
        run = plasma("backup", "run", nas, "--unencrypted")
        assert (run.exit_code, "sealing-key export" in run.stderr) == (0, True), run.output
        assert "sealing-key export" in plasma("backup", "status").output
        plasma.ok("backup", "sealing-key", "export", key)
        assert "is the cluster's key" in plasma.ok("backup", "sealing-key", "import", "--key-file", key)
        assert "sealing-key" not in plasma("backup", "status").output
        saved = readable_bytes(nas)
        assert b"vms/db" in saved
        secrets = (MARKER.encode(), b"PLSMTPM1", bytes.fromhex(key.read_text()))
        assert not [each for each in secrets if each in saved]
        shutil.copytree(nas, vault := tmp_path / "vault")

        plasma.ok("backup", "restore-vm", nas, "db", "--as", "copy")
        await_tpm("copy", state)
        assert MARKER in seed("copy")
        plasma.ok("vm", "backup", "restore", "db", "--as", "live", "--live")
        cloud.wait_until(lambda: plasma.json("vm", "show", "live")["copies"]["restore"] is None, "the restore ends")
        assert plasma.json("vm", "show", "live")["state"] == "running"
        plasma.ok("vm", "start", "db")
        plasma.ok("vm", "stop", "db", "--force")
        plasma.ok("backup", "restore-vm", nas, "db", "--in-place", "--yes")
        await_tpm("db", state)

    with Cloud(tmp_path / "new", {"n1": roles("store", "host", **machine)}, tls=False) as cloud:
        cloud.init("n1", "--from-backup", vault, "--disks-lost")
        assert "needs the cluster's sealing key for its webhook URLs and tokens, cloud-init data" in cloud.log("n1")
        plasma = cloud.on("n1")
        refused = plasma("backup", "restore-all", vault)
        assert refused.exit_code == 9
        assert "which opens the TPM state and the cloud-init data of db" in refused.stdout
        assert "the webhook chat" in refused.stderr
        partial = plasma("backup", "restore-vm", vault, "web", "--allow-damaged")
        assert (partial.exit_code, "NOT restored: the TPM state of web" in partial.stdout) == (7, True)
        assert "restored the webhook chat" in plasma.ok("backup", "sealing-key", "import", "--key-file", key)
        plasma.ok("backup", "restore-all", vault)
        await_tpm("db", state)
        assert MARKER in seed("db")
        assert hook in plasma.ok("kv", "get", WEBHOOKS.decode() + "chat")
        plasma.ok("vm", "start", "db")

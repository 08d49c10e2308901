"""An unencrypted backup of the store holds no secret, not even in its history, and still restores everything else."""

import asyncio
import json
import re
from pathlib import Path
from unittest import mock

import msgspec

import plasmacloud
from plasmacloud.backup.catalog.registry import SECRETS
from plasmacloud.backup.encryption import key_check
from plasmacloud.backup.folder import Folder
from plasmacloud.backup.gaps import SEALING_KEY_GAP, read_setup
from plasmacloud.backup.redaction import redact_record, redact_store
from plasmacloud.backup.sealed_records import unseal_records
from plasmacloud.backup.sealing import SEALING_KEYS, ensure_sealing_key, import_sealing_key
from plasmacloud.base import store_keys
from plasmacloud.common.s3_protocol.accounts import S3Account
from plasmacloud.flaredb import records as flaredb
from plasmacloud.identity import records as identity
from plasmacloud.lightningstor import records as objects
from plasmacloud.lightningstor.recovery.store_guard import found_installation
from plasmacloud.vmc.model.ceph_pools import CEPH_POOLS, CephPool
from plasmacloud.vmc.model.cloud_init import digest
from plasmacloud.vmc.model.records import SEEDS, VMS, CloudInit, VmSpec
from plasmacloud.vmc.model.vm_definitions import ORPHANS
from plasmacloud.vmc.sites import records as sites
from support.cli import Cli
from support.memory_store import MemoryClient, asynchronous
from support.store import ChainFire

HIDDEN = "hidden-5d1c0e"
ACCOUNT = S3Account(endpoint="https://s3.test", access_key="a", secret_key=HIDDEN, session_token=HIDDEN)
REMOTE = objects.RemoteBucket(ACCOUNT, "offsite", "", deletes=False)
INSTALLATION = objects.Installation(id="kept-installation", secret=HIDDEN, copies=2)
SEED = CloudInit(user_data=HIDDEN, meta_data=HIDDEN, network_config=HIDDEN, password_hash=HIDDEN)
RECORDS = {
    objects.INSTALLATION: INSTALLATION,
    objects.BUCKETS + b"b": objects.Bucket(name="b", owner="kept-owner", created_ms=1, remote=REMOTE),
    objects.WEBHOOKS + b"w": objects.Webhook(
        name="w", url=f"https://{HIDDEN}.test", token=HIDDEN, authority="kept-hook"
    ),
    SEEDS + "web": SEED,
    SEEDS + "public": CloudInit(user_data="", ssh_keys=("kept-public-key",)),
    VMS + "web": VmSpec(name="web", uuid="u", image="", cloud_init=digest(SEED)),
    ORPHANS + "s1/disk": HIDDEN,
    CEPH_POOLS + "c": CephPool(name="c", ceph_pool="kept-pool", user="u", key=HIDDEN, options={}),
    identity.USERS + "ann": "kept-user",
    objects.ACCESS_KEYS + b"k": HIDDEN,
    **{prefix + "x": HIDDEN for prefix in (identity.SIGNING_KEYS, identity.SECOND_FACTORS, flaredb.REMOTES)},
    **dict.fromkeys((flaredb.SECRET, sites.PEER, sites.INVITATION, store_keys.OVN_CREDENTIALS), HIDDEN),
}

WHOLE_RECORDS = {
    "Secrets.key": SECRETS,
    "CloudInit.password_hash": SEEDS,
    "AccessKey.secret": objects.ACCESS_KEYS.decode(),
    "RemoteAccount.authorization": flaredb.REMOTES,
    "SigningKey.pem": identity.SIGNING_KEYS,
    "ProviderSecret.secret": identity.PROVIDER_SECRETS,
    "Password.hashed": identity.PASSWORDS,
    "SecondFactor.secret": identity.SECOND_FACTORS,
    "Credentials.key": store_keys.OVN_CREDENTIALS,
    "SiteAddress.secret": sites.PEER,
}
BLANKED = {"Installation.secret", "Webhook.token", "CephPool.key", "S3Account.secret_key", "S3Account.session_token"}
"""The secret fields in `RECORDS`."""
HARMLESS = {
    "is not stored": ("Reply.key", "ReplicatedWrite.token"),
    "identifies a machine's public key": ("MachineRecord.key", "MachineStatus.key", "TokenRecord.key"),
    "is a name": ("Permission.key", "Record.client_token", "Sentinel.key"),
    "is a hash that the guide lists as readable": ("User.password",),
}
SECRET_FIELD = re.compile(
    r"^    ((?:\w+_)?(?:secret|password|passphrase|token|psk|pem)|(?:secret_|private_)?key|password_hash|hashed"
    r"|authorization): (?:str|bytes)\b",
    re.MULTILINE,
)


def test_every_field_of_a_record_that_looks_like_a_secret_is_redacted_or_known_to_be_harmless():
    source, found = Path(plasmacloud.__file__).parent, set()
    patterns = ("**/records.py", "*/model/*.py", "*/sites/*.py", "common/*_model/*.py", "common/s3_protocol/acc*.py")
    for pattern in (*patterns, "prismnet/credentials.py", "backup/catalog/registry.py", "backup/jobs/model.py"):
        for file in source.glob(pattern):
            for name, body in re.findall(r"(?m)^class (\w+)\(msgspec\.Struct.*\n((?:(?: .*)?\n)+)", file.read_text()):
                found.update(f"{name}.{field}" for field in SECRET_FIELD.findall(body))
    known = {*WHOLE_RECORDS, *BLANKED}.union(*HARMLESS.values())
    assert found == known, "add a new secret to backup/redaction.py, and then to this test"
    assert {redact_record(prefix.encode(), b"{}") for prefix in WHOLE_RECORDS.values()} == {None}


def test_an_unencrypted_backup_lacks_current_and_former_secrets_and_says_so(tmp_path):
    def back_up():
        plasma.ok("backup", "run", "--unencrypted", folder.path, "--store-only", "--no-trial")
        return folder.data(folder.backups()[0]).read_bytes()

    folder = Folder(tmp_path / "nas")
    with ChainFire(tmp_path) as store, store.client() as client:
        plasma = Cli("--endpoints", store.address)
        client.put(SECRETS + "deleted", HIDDEN)
        client.delete(SECRETS + "deleted")
        assert HIDDEN.encode() not in back_up()
        for key, record in RECORDS.items():
            client.put(key, msgspec.json.encode(record))
        saved = back_up()
        assert json.loads(client.get(flaredb.SECRET).kvs[0].value) == HIDDEN
        key = client.get(SEALING_KEYS, prefix=True).kvs[0].value
        assert HIDDEN.encode() not in (second := back_up())
        assert key not in second
    assert HIDDEN.encode() not in saved
    assert all(f"kept-{each}".encode() in saved for each in ("installation", "owner", "hook", "pool", "user", "public"))
    member = ("--name", "n1", "--data-dir", tmp_path / "restored", "--listen-peer", "127.0.0.1:2380")
    result = plasma("backup", "restore-store", folder.path, folder.backups()[0].name, *member)
    assert result.exit_code == 0
    assert "lacks second factors, S3 access keys, " in result.stderr
    assert "needs the cluster's sealing key for its webhook URLs and tokens, cloud-init data" in result.stderr


@asynchronous
async def test_sealed_records_return_with_their_key_unless_they_were_entered_again():
    cluster, hook = MemoryClient(), objects.WEBHOOKS + b"w"
    for key, record in (RECORDS | {objects.WEBHOOKS + b"x": RECORDS[hook]}).items():
        await cluster.put(key, msgspec.json.encode(record))
    restored = cluster.copy()
    restored.compact = mock.AsyncMock()
    await redact_store(restored, cluster)
    await redact_store(restored, restored.copy())  # A backup of the restored cluster keeps what is sealed.
    await restored.put(objects.WEBHOOKS + b"x", newer := b'{"name":"x","url":"https://newer.test"}')
    await import_sealing_key(restored, bytes(32))
    key, lacking = await ensure_sealing_key(cluster), await unseal_records(restored, None)
    assert (lacking.restored, lacking.sealed[-1]) == ([], f"the cloud-init data of web (key {key_check(key)})")
    await import_sealing_key(restored, key)
    assert await unseal_records(restored, None) == (["the webhook w", "the cloud-init data of web"], [])
    for name in (hook, SEEDS + "web"):
        assert json.loads((await restored.get(name)).first.value) == json.loads((await cluster.get(name)).first.value)
    assert (await restored.get(objects.WEBHOOKS + b"x")).first.value == newer


@asynchronous
async def test_the_sealing_key_is_created_once_and_is_a_gap_until_its_own_copy_is_shown():
    client = MemoryClient()
    assert not list((await read_setup(client)).gaps())
    (key,) = set(await asyncio.gather(*(ensure_sealing_key(client) for _ in range(3))))
    for shown, is_known, gaps in ((bytes(32), False, [SEALING_KEY_GAP]), (key, True, [])):
        assert await import_sealing_key(client, shown) == is_known
        assert list((await read_setup(client)).gaps()) == gaps
        assert await ensure_sealing_key(client) == key


@asynchronous
async def test_a_restored_cluster_seals_with_its_former_key_and_never_with_a_mistyped_one():
    cluster = MemoryClient()
    key, restored = await ensure_sealing_key(cluster), cluster.copy()
    restored.compact = mock.AsyncMock()
    await redact_store(restored, cluster)
    await import_sealing_key(restored, mistyped := bytes(32))
    assert await ensure_sealing_key(without_key := restored.copy()) not in (mistyped, key)
    assert list((await read_setup(without_key)).gaps()) == [SEALING_KEY_GAP]
    await import_sealing_key(restored, key)
    assert (await ensure_sealing_key(restored), list((await read_setup(restored)).gaps())) == (key, [])


@asynchronous
async def test_restored_object_servers_agree_on_a_new_secret():
    client = MemoryClient()
    await found_installation(client, INSTALLATION, has_data=False)
    await client.put(objects.INSTALLATION, redact_record(objects.INSTALLATION, msgspec.json.encode(INSTALLATION)))
    for secret in ("first", "second"):
        found = await found_installation(client, objects.Installation(id="x", secret=secret, copies=1), has_data=False)
        assert (found.id, found.secret) == (INSTALLATION.id, "first")

"""Backups of a store, a VM and metrics, plain and encrypted, and the way back from nothing."""

import base64

from core.keys import b64, listing
from user_machine import ask

from . import metrics, vms
from .common import UNENCRYPTED, address, call, http, pick, same

SUBJECTS = {"store": (), "vm": ("--of", "vms/erp"), "metrics": ("--of", "metrics/default")}
VALUES = {"mine/a": "one", "mine/größe": "zwei ✓", "mine/empty": ""}


def places(cloud):
    return {cloud.data / "plain": (), cloud.data / "encrypted": ("--key-file", cloud.data / "backup.key")}


def listed(cloud):
    return {
        f"{place.name} {what}": cloud.json("backup", "list", place, *of)
        for place in places(cloud)
        for what, of in SUBJECTS.items()
    }


def own_keys(cloud):
    return [
        [key, record[0]] for key, record in listing(cloud.url)[1].items() if base64.b64decode(key).startswith(b"mine/")
    ]


def revoke_leases(cloud):
    """Skip the first minute, in which a server waits for outdated registrations. A longer wait fails the check."""
    for lease in ask(f"{cloud.url}/v3/lease/leases", {}).get("leases", ()):
        if int(ask(f"{cloud.url}/v3/lease/timetolive", lease).get("grantedTTL", 0)) <= 60:
            http("POST", f"{cloud.url}/v3/lease/revoke", lease)  # A short lease may have expired meanwhile.


def make(cloud):
    cloud.store(cloud.folder / "store")
    for key, value in VALUES.items():
        ask(f"{cloud.url}/v3/kv/put", {"key": b64(key), "value": b64(value)})
    api = vms.start_vms(cloud, [cloud.folder / "pool-a", cloud.folder / "pool-b"], cloud.folder / "h1")
    seed = cloud.file("user-data", vms.SEED["user-data"])
    vms.create(cloud, "ticker", "erp", "--memory", "80MiB", "--priority", 10, "--network", "lan", "--cloud-init", seed)
    vms.boot(cloud, "erp", 1)
    vms.wait_for_copies(cloud, 1)
    cloud.run("vm", "stop", "erp")
    _, url = metrics.start(cloud, cloud.folder / "metrics")
    metrics.write(url, "default", 0, 100)
    cloud.run("backup", "key", cloud.data / "backup.key")
    for place, key in places(cloud).items():
        cloud.run(
            "backup", "run", place, "--vms", "*", "--metrics", "default", "--machine", "n1", *key, env=UNENCRYPTED
        )
    return {
        "listed": listed(cloud),
        "keys": own_keys(cloud),
        "vm": pick(call("GET", f"{api}/v1/vms/erp"), "uuid", "spec"),
        "cloud-init": call("GET", f"{api}/v1/vms/erp/cloud-init"),
        "disk": vms.describe_disk(next(cloud.folder.glob("pool-a/disks/erp-*.raw")).read_bytes()),
        "samples": metrics.samples(url, "default"),
    }


def check(cloud, expected):
    (cloud.data / "backup.key").chmod(0o600)
    same(expected["listed"], listed(cloud))
    for place, key in places(cloud).items():
        folder, peer = cloud.folder / f"store-{place.name}", address()
        cloud.run("backup", "restore-store", place, "--name", "n1", "--data-dir", folder, "--listen-peer", peer, *key)
        cloud.shut_down()
        cloud.store(folder, peer=peer)
        revoke_leases(cloud)
        same(expected["keys"], own_keys(cloud), (place.name, "keys"))
        same(expected["vm"], call("GET", f"{cloud.api('api', 'vm', 'serve')}/v1/vms/erp"), (place.name, "erp"))
    cloud.shut_down()

    cloud.store(cloud.folder / "another-store")
    api = vms.start_vms(cloud, [cloud.folder / "pool"], cloud.folder / "h1")
    _, url = metrics.start(cloud, cloud.folder / "metrics")
    settings = {
        name: value for name, value in expected["vm"]["spec"].items() if name not in ("image", "disk_bytes", "running")
    }
    for place, key in places(cloud).items():
        name, file = place.name, cloud.folder / f"{place.name}.parquet"
        same(expected["disk"], vms.disk_of_backup(cloud, place, "erp", *key), (name, "disk"))
        cloud.run("backup", "restore-vm", place, "erp", "--as", name, "--start", *key)
        same(settings, call("GET", f"{api}/v1/vms/{name}")["spec"], (name, "settings"))
        same(expected["cloud-init"], call("GET", f"{api}/v1/vms/{name}/cloud-init"), (name, "cloud-init"))
        vms.goes_on(cloud, name, expected["disk"])
        cloud.run("backup", "fetch", place, *SUBJECTS["metrics"], "--to", file, *key)
        cloud.run("flaredb", "tenant", "create", name)
        cloud.run("flaredb", "import", file, "--tenant", name)
        same(expected["samples"], metrics.samples(url, name), (name, "samples"))
    return "store, VM and metrics come back, from plain and from encrypted backups"

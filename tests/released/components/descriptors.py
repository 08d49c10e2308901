"""A FlareDB store, and a snapshot of ChainFire that is older than its tenants' settings.

After a restore of the snapshot, only the descriptors in the regions know the later tenant, the split and the retention.
"""

import time

from user_machine import wait_for

from . import metrics
from .common import CENTURY_DAYS, address, pick, same

TENANTS = ("shop", "late")


def tenants(cloud):
    found = cloud.json("flaredb", "tenant", "list")
    return [
        pick(each, "name", "retention_ms", "max_series", "region_count") for each in found if each["name"] in TENANTS
    ]


def samples(url):
    return {tenant: metrics.samples(url, tenant) for tenant in TENANTS}


def make(cloud):
    cloud.store(cloud.folder / "store")
    server, url = metrics.start(cloud, cloud.data / "metrics")
    wait_for("the level rises", lambda: cloud.json("cluster", "level")["release"] == cloud.release)
    cloud.run("flaredb", "tenant", "create", "shop")
    metrics.write(url, "shop", 0, 60)
    cloud.stop(server)
    cloud.run("chainfire", "snapshot", "save", cloud.data / "store.snapshot")
    server, url = metrics.start(cloud, cloud.data / "metrics", "--seal-every", "1s")
    cloud.run("flaredb", "tenant", "create", "late")
    cloud.run("flaredb", "tenant", "set", "late", "--max-series", 700)
    cloud.run(
        "flaredb", "tenant", "set", "shop", "--regions", 2, "--retention", f"{CENTURY_DAYS}d", "--max-series", 5000
    )
    wait_for("the region is split", lambda: len([*cloud.data.glob("metrics/regions/*")]) >= 4)
    metrics.write(url, "shop", 60, 120)
    metrics.write(url, "late", 0, 30)
    time.sleep(5)  # The regions commit a changed descriptor in the background.
    expected = {"tenants": tenants(cloud), "samples": samples(url)}
    cloud.shut_down()
    return expected


def check(cloud, expected):
    store, peer = cloud.folder / "store", address()
    member = "--name", "n1", "--data-dir", store, "--initial-cluster", f"n1={peer}", "--cluster-token", "restored"
    cloud.run("chainfire", "snapshot", "restore", cloud.data / "store.snapshot", *member)
    cloud.store(store, peer=peer)
    same(["shop"], [each["name"] for each in tenants(cloud)], ("the tenants of the snapshot",))
    _, url = metrics.start(cloud, cloud.data / "metrics")
    wait_for("the tenants are rebuilt", lambda: [same(expected["tenants"], tenants(cloud), ("the tenants",))])
    wait_for("all samples are served", lambda: [same(expected["samples"], samples(url), ("the samples",))])
    metrics.write(url, "late", 30, 31)
    same(
        [each[1] + 1 for each in expected["samples"]["late"]],
        [each[1] for each in metrics.samples(url, "late")],
        ("new samples",),
    )
    cloud.shut_down()
    return "a later tenant, a split and a retention are rebuilt from the regions after a restore of the store"

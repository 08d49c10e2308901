"""No sample is lost or duplicated while servers and disks fail and regions split and merge under load."""

import contextlib
import itertools
import random
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from flare_cluster import FlareCluster

from plasmacloud.flaredb import records
from served_cluster import http
from support.wait import DEADLINE_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


@contextlib.contextmanager
def load(cluster, written):
    """Write samples, and retry each request until it is accepted, as Prometheus does."""
    stop, names, rng = threading.Event(), itertools.cycle(list(cluster.servers)), random.Random(1)

    def run():
        while not stop.wait(0.05):
            at = len(written)
            batch = [({"n": str(n), "__name__": "load"}, at, at + n / 4) for n in range(20)]
            corrected = rng.randrange(0, at + 1, 20)  # A smaller value replaces an earlier one.
            batch += [({"n": str(n), "__name__": "load"}, corrected, -at) for n in range(at % 3, 20, 3)]
            wait_until(lambda batch=batch: cluster.write(batch, next(names))[0] == 204, "a write")
            written.update({(labels["n"], at_ms): value for labels, at_ms, value in batch})

    def more():
        before = len(written)
        wait_until(lambda: len(written) >= before + 100, "more is written")

    with ThreadPoolExecutor() as threads:
        running = threads.submit(run)
        try:
            more()
            yield more
            more()
        finally:
            stop.set()
        running.result()


def regions(cluster):
    return cluster.status()["tenants"][0]["regions"]


def holders(cluster):
    return {store["name"] for store in cluster.status()["stores"] if store["replicas"]}


def test_samples_survive_splits_merges_disk_loss_corruption_and_salvage(tmp_path):
    written = {}
    with FlareCluster(tmp_path, "--no-monitoring", "--rebuild-after", "2s", "--seal-every", "1s") as cluster:
        cluster.start("n1", "n2", "n3")
        with load(cluster, written) as more:
            cluster.run("flaredb", "tenant", "set", "default", "--regions", "3")
            wait_until(lambda: len(regions(cluster)) == 3, "it is split")
            more()
            cluster.wait_safe()
            cluster.servers["n2"].kill()
            shutil.rmtree(tmp_path / "n2")
            more()
            cluster.start("n4")
            wait_until(lambda: holders(cluster) == {"n1", "n3", "n4"}, "it is replaced")
            cluster.wait_safe()
            cluster.run("flaredb", "tenant", "set", "default", "--regions", "1")
            wait_until(lambda: len(regions(cluster)) == 1, "they are merged")
        cluster.wait_safe()
        for name in ("n1", "n3", "n4"):
            assert cluster.samples("load", name=name) == written
        for name in ("n1", "n3", "n4"):
            cluster.servers[name].kill()
        members = regions(cluster)[0]["members"]
        for file in tmp_path.glob("n1/regions/*/*.*"):
            file.write_bytes(file.read_bytes()[:5] + b"rot" + file.read_bytes()[8:])
        cluster.start("n1", "n3", "n4")
        wait_until(lambda: regions(cluster)[0]["members"] != members, "what is damaged is replaced")
        cluster.wait_safe()
        wait_until(lambda: b"plasma_flaredb_sleeping 1.0" in http(f"{cluster.url()}/metrics")[1], "it sleeps")
        assert cluster.servers["n3"].stop(DEADLINE_S) == 0
        cluster.store.stop()
        with load(cluster, written):
            pass
        assert cluster.samples("load") == written
        cluster.servers["n4"].kill()
        assert cluster.write([({"__name__": "alone"}, 1, 1)])[0] == 503

        cluster.servers["n1"].kill()  # The other servers are permanently lost.
        cluster.store.start()
        cluster.run("flaredb", "salvage", tmp_path / "n1", tmp_path / "saved")
        cluster.run("flaredb", "tenant", "delete", "default", "--yes")
        cluster.kill_all()
        cluster.start("n1", "n5", "n6")
        cluster.run("flaredb", "import", tmp_path / "saved")
        assert cluster.samples("load") == written
        cluster.wait_safe()
        assert cluster.samples("load", name="n5") == written  # The import needed only a quorum, but n5 is salvaged.

        cluster.run("kv", "del", "/plasmacloud/flaredb/v1/tenants/default")  # A missing record deletes nothing.
        with cluster.store.client() as store:
            wait_until(lambda: store.get(records.TENANTS + "default").first, "the record is rebuilt")
            assert cluster.samples("load") == written
            store.put(f"{records.ABANDONED}{regions(cluster)[0]['founders'][0]}", "")  # as after --disks-lost
            store.delete(records.TENANTS + "default")
        wait_until(lambda: "salvage --unclaimed" in str(cluster.status()["problems"]), "status shows the replicas")
        assert cluster.servers["n5"].stop(DEADLINE_S) == 0
        assert (
            f": {len(written)} samples"
            in cluster.run("flaredb", "salvage", tmp_path / "n5", tmp_path / "kept", "--unclaimed").output
        )


@pytest.mark.extended
def test_a_second_cluster_converges_after_outages_of_both(tmp_path):
    written, flags = {}, ("--no-monitoring", "--copies", "1", "--seal-every", "500ms")
    with FlareCluster(tmp_path / "a", *flags) as here, FlareCluster(tmp_path / "b", *flags) as there:
        here.start("n1")
        there.start("n1")
        with load(here, written):
            here.run("flaredb", "tenant", "replicate", "default", f"{there.url()}/api/v1/write")
        wait_until(lambda: there.samples("load") == written, "the second cluster has all samples")
        there.kill_all()
        with load(here, written):
            wait_until(
                lambda: any(
                    each.get("forward_lag_s", 0) > 1
                    for store in here.status()["stores"]
                    for each in store["replicas"].values()
                ),
                "the lag shows",
            )
        here.kill_all()
        here.start("n1")
        there.start("n1")
        wait_until(lambda: there.samples("load") == written, "the second cluster has all samples")

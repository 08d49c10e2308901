"""Objects stay intact while machines die, disks are corrupted, and servers join and leave."""

import random
import shutil
import signal

import pytest
from s3_cluster import MIB, S3Cluster, keys, read, refused

from plasmacloud.base.files.identity import accept_replacement
from served_cluster import http
from support.wait import DEADLINE_S, wait_until

pytestmark = [pytest.mark.slow]


def fill(s3, mark, sizes=(0, 100, 100, 100, 5000, 300_000, 3 * MIB)):
    written = {f"{mark}{number}": random.randbytes(size) for number, size in enumerate(sizes)}
    for key, body in written.items():
        s3.put_object(Bucket="data", Key=key, Body=body)
    return written


def everything(s3):
    return {key: read(s3, "data", key) for key in keys(s3, "data")}


def begin(cluster, *names):
    cluster.start(*names)
    wait_until(lambda: len(cluster.status()["servers"]) == len(names), "all servers are registered")
    cluster.run("s3", "bucket", "create", "data")
    return cluster.client()


def test_three_replicas_survive_crashes_disk_loss_and_corruption(tmp_path):
    with S3Cluster(tmp_path, "--heal-after", "1s", "--trash-for", "100ms") as cluster:
        s3 = begin(cluster, "n1", "n2", "n3")
        written = fill(s3, "a")
        assert "add a machine first" in cluster.run("s3", "remove", "n3", code=6).output

        cluster.servers["n3"].signal(signal.SIGSTOP)
        written |= fill(s3, "b")
        cluster.servers["n3"].kill()
        cluster.servers["n2"].kill()
        with refused("ServiceUnavailable"):
            s3.put_object(Bucket="data", Key="alone", Body=b"x")
        assert everything(s3) == written

        shutil.rmtree(tmp_path / "n2")
        accept_replacement(tmp_path / "n2")
        cluster.start("n2", "n3")
        wait_until(
            lambda: b"\nplasma_s3_safe 1" in http(f"{cluster.url('n2')}/metrics")[1],
            "the metrics report full redundancy",
        )
        assert len(cluster.pieces("n2")) == 14
        wait_until(lambda: len(cluster.status()["disks"]) == 3, "the old disk is forgotten")
        cluster.wait_safe()
        for pack, start in cluster.sql("n2", "SELECT pack, start FROM pieces WHERE pack LIMIT 2"):
            with (tmp_path / f"n2/packs/{pack:016x}").open("r+b") as file:
                file.seek(start)
                file.write(b"rotten")
        cluster.sql("n2", "UPDATE pieces SET data = zeroblob(100) WHERE length(data) = 100")
        cluster.run("s3", "heal", "--scrub", "--within", "2m", code=None)
        cluster.wait_safe()
        assert cluster.log("n2").count("a piece is damaged") == 8
        assert [cluster.servers[name].stop(DEADLINE_S) for name in ("n1", "n3")] == [0, 0]
        s3 = cluster.client("n2")
        assert everything(s3) == written

        cluster.sql("n2", "UPDATE pieces SET data = zeroblob(100) WHERE length(data) = 100")
        with refused("ServiceUnavailable"):
            read(s3, "data", "a1")
        wait_until(lambda: "a1" in {each["key"] for each in cluster.ask("lost")}, "the object is listed as lost")
        s3.delete_objects(Bucket="data", Delete={"Objects": [{"Key": key} for key in written]})
        wait_until(lambda: not cluster.pieces("n2") and not list(tmp_path.glob("n2/packs/*")), "the space is back")

        cluster.start("n1")  # it has missed the deletions
        wait_until(lambda: not cluster.pieces("n1"), "the returning server deletes its pieces")
        assert fill(cluster.client(), "c", [100]) == everything(s3)


@pytest.mark.extended
def test_erasure_coded_objects_survive_a_removal_and_two_crashes(tmp_path):
    names = [f"n{number}" for number in range(1, 8)]
    with S3Cluster(tmp_path, "--heal-after", "1s", long_leases=True) as cluster:
        s3 = begin(cluster, *names)
        cluster.wait_safe()
        written = fill(s3, "a", [100] * 20 + [MIB, 2 * MIB + 1, 5 * MIB])
        cluster.run("s3", "remove", "n7")
        written |= fill(s3, "b")
        wait_until(lambda: len(cluster.status()["disks"]) == 6, "it has left")
        cluster.wait_safe()
        assert not cluster.pieces("n7")
        stored = sum(512 * file.stat().st_blocks for file in tmp_path.glob("n*/packs/*"))
        assert 1.5 < stored / sum(map(len, written.values())) < 1.6
        assert "need 6 machines" in cluster.run("s3", "remove", "n6", code=6).output
        for name in ("n5", "n6", "n7"):
            cluster.servers[name].kill()
        assert everything(s3) == written


@pytest.mark.extended
def test_a_second_site_catches_up_and_disks_are_not_mixed_up(tmp_path):
    here, there = (S3Cluster(tmp_path / site, "--copies", "1", long_leases=True) for site in "ab")
    with here, there:
        s3 = begin(here, "n1")
        begin(there, "n1")
        written = fill(s3, "before ", [0, 100, MIB])
        replicate = "s3", "bucket", "replicate", "data", "s3://data", "--deletes"
        assert "is the source bucket itself" in here.run(*replicate, env=here.variables(), code=6).output
        here.run(*replicate, env=there.variables())
        wait_until(lambda: here.ask("bucket", "list")[0]["behind"] == 0, "all is sent")
        there.kill_all()
        written |= fill(s3, "während+", [5, 5])
        s3.delete_object(Bucket="data", Key="before 1")
        del written["before 1"]
        assert here.ask("bucket", "list")[0]["behind"] == 3

        assert here.launch("n2", "--data-dir", str(tmp_path / "b/n1")).wait(DEADLINE_S) == 6
        assert "a different LightningStor installation" in here.log("n2")
        there.start("n1")
        wait_until(lambda: here.ask("bucket", "list")[0]["behind"] == 0, "all is sent")
        assert everything(there.client()) == written

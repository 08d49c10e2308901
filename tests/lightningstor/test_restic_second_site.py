"""restic backs up and prunes while the link to the second site is cut at random points."""

import contextlib
import json
import math
import os
import random
import shutil
import subprocess
import sys

import pytest
from s3_cluster import MIB, S3Cluster

from plasmacloud.lightningstor.records import now_ms
from support.site_link import SiteLink
from support.wait import DEADLINE_S, wait_until

pytestmark = [
    pytest.mark.release("third-party"),
    pytest.mark.skipif(not shutil.which("restic"), reason="restic is missing"),
]
ISOLATED = "PLASMA_TEST_IN_NAMESPACE"
ROUNDS = 8


def restic(site, bucket, *arguments, cwd=None):
    argv = ["restic", "--no-cache", "--repo", f"s3:{site.url()}/{bucket}", *map(str, arguments)]
    environment = site.variables() | {"RESTIC_PASSWORD": "test", "PATH": os.environ["PATH"]}
    done = subprocess.run(
        argv, env=environment, cwd=cwd, capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def contents(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def back_up(site, directory):
    """Replace half of the files, so that a prune has to repack. Return the new snapshot's ID."""
    for number in random.sample(range(8), 4):
        (directory / str(number)).write_bytes(random.randbytes(MIB))
    return json.loads(restic(site, "repo", "backup", "--json", ".", cwd=directory).splitlines()[-1])["snapshot_id"]


def restore(site, snapshot, target):
    """Follow the manual on a copy of the replica, which replication still needs unchanged."""
    s3, bucket = site.client(), target.name
    s3.create_bucket(Bucket=bucket)
    for each in s3.list_objects_v2(Bucket="repo")["Contents"]:
        s3.copy_object(Bucket=bucket, Key=each["Key"], CopySource=f"repo/{each['Key']}")
    restic(site, bucket, "unlock", "--remove-all")
    restic(site, bucket, "rebuild-index")
    restic(site, bucket, "restore", snapshot, "--target", target)
    return contents(target)


def run_round(first, second, link, files, target):
    def status(site):
        return site.ask("bucket", "replication", "repo", code=None)

    link.limit = math.inf
    snapshot, expected, finished_ms = back_up(first, files), contents(files), now_ms()
    wait_until(lambda: (status(second)["received"] or {}).get("complete_ms", 0) > finished_ms, "site B is current")
    before = link.sent
    link.limit = before + random.choice([0, random.randrange(8 * MIB)])
    back_up(first, files)
    restic(first, "repo", "forget", "--keep-last", "2", "--prune", "--max-unused", "0")
    if link.limit == before:  # The link returns briefly, with the whole backlog waiting.
        link.limit += random.randrange(8 * MIB)
    wait_until(lambda: (link.is_cut and status(first)["blocked"]) or not status(first)["pending"], "replication stops")
    print(f"cut after {link.sent - before} bytes, with {(pending := status(first)['pending'])} changes pending")
    assert restore(second, snapshot, target) == expected
    return pending


def test_snapshots_from_before_the_reported_time_restore_at_the_second_site(tmp_path):
    if ISOLATED not in os.environ:  # restic gets a network namespace without a route out.
        isolate = ["unshare", "--map-root-user", "--net", "sh", "-ec", 'ip link set lo up; exec "$@"', "sh"]
        test = [sys.executable, "-m", "pytest", "-qs", "--release", "third-party", f"--basetemp={tmp_path}/t", __file__]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
        subprocess.run([*isolate, *test], env=environment | {ISOLATED: "1"}, check=True, timeout=ROUNDS * DEADLINE_S)
        return
    with contextlib.ExitStack() as stack:
        for name in ("a", "b", "files"):
            (tmp_path / name).mkdir()
        first, second = (
            stack.enter_context(S3Cluster(tmp_path / it, "--copies", "1", long_leases=True)) for it in "ab"
        )
        for site in (first, second):
            site.start("n1")
            site.client().create_bucket(Bucket="repo")
        link = stack.enter_context(contextlib.closing(SiteLink(second.ports["n1"][0])))
        account = second.variables() | {"AWS_ENDPOINT_URL": link.url}
        first.run("s3", "bucket", "replicate", "repo", "s3://repo", "--deletes", env=account)
        restic(first, "repo", "init")
        back_up(first, files := tmp_path / "files")
        pending = [run_round(first, second, link, files, tmp_path / f"round-{number}") for number in range(ROUNDS)]
        assert sum(map(bool, pending)) >= ROUNDS // 2, "too few cuts interrupted the replication"

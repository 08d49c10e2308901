"""A versioned bucket with changes that its second site has not received, and two versions that share their data.

The destination's URL is part of the bucket's record, so its address is fixed.
"""

import copy
import socket

from user_machine import OPEN_S, wait_for

from . import catalog
from .common import address, lines, pick, same, sha
from .objects import DOCUMENTS, objects_of
from .s3_client import S3

DESTINATION = "127.93.0.3:19000"
CREDENTIALS = "endpoint_url = http://{}\naws_access_key_id = {}\naws_secret_access_key = {}\n".format(
    DESTINATION, *catalog.KEY
)
SENT = {name: lines(name, 70_000) for name in ("kept", "draft", "replaced", "labelled")}
FINAL = {"kept": SENT["kept"], "labelled": SENT["labelled"], "replaced": lines("again", 5000), "report": SENT["draft"]}
EXIT_CODES = (0, 1)  # A lag counts as a problem, and so does a single server.


def take_turns():
    """Bind a port as a lock on the fixed address."""
    turn = socket.socket()
    wait_for("another run ends", lambda: turn.bind(("127.93.0.3", 14399)) or True, seconds=4 * OPEN_S)
    return turn


def start(cloud, name, at):
    site = copy.copy(cloud)
    site.store(cloud.data / name / "store")
    flags = ["--data-dir", cloud.data / name / "disk", "--listen", at, "--listen-peer", address()]
    return site, S3(
        site.ready(site.service(f"s3-{name}", "s3", "serve", "--name", "n1", "--copies", 1, *flags), f"http://{at}"),
        catalog.KEY,
    )


def backlog(site):
    return pick(site.json("s3", "bucket", "replication", "photos", codes=EXIT_CODES), "role", "pending")


def current(s3):
    keys = [each["Key"][0] for each in s3.xml("GET", "/photos").get("Contents", [])]
    return {key: sha(s3.do("GET", f"/photos/{key}")[1]) for key in keys}


def digests(bodies):
    return {key: sha(body) for key, body in bodies.items()}


def make(cloud):
    with take_turns():
        (first, source), (second, replica) = start(cloud, "a", address()), start(cloud, "b", DESTINATION)
        for site, s3 in ((first, source), (second, replica)):
            catalog.add_user(site)
            wait_for("a bucket is created", lambda s3=s3: s3.do("PUT", "/photos"))
        wait_for("the level rises", lambda: first.json("cluster", "level")["release"] == cloud.release)
        source.do("PUT", "/photos", {"versioning": ""}, DOCUMENTS["versions", "versioning"].encode())
        second.run("s3", "bucket", "demote", "photos", "--yes")
        first.run(
            "s3",
            "bucket",
            "replicate",
            "photos",
            "s3://photos",
            "--deletes",
            "--s3-credentials",
            cloud.file("b.ini", CREDENTIALS),
        )
        for key, body in SENT.items():
            source.do("PUT", f"/photos/{key}", body=body)
        wait_for(
            "the objects are replicated", lambda: current(replica) == digests(SENT) and not backlog(first)["pending"]
        )
        for process in cloud.started[:1:-1]:
            cloud.stop(process)
        source.do("PUT", "/photos/report", headers={"x-amz-copy-source": "/photos/draft"})
        source.do("DELETE", "/photos/draft")
        source.do("PUT", "/photos/replaced", body=FINAL["replaced"])
        label = {"x-amz-metadata-directive": "REPLACE", "x-amz-meta-author": "ann"}
        source.do("PUT", "/photos/labelled", headers={"x-amz-copy-source": "/photos/labelled", **label})
        expected = {"backlog": backlog(first), "objects": objects_of(source, ["photos"])}
        same(4, expected["backlog"]["pending"], ("pending changes",))
        cloud.shut_down()
    return expected


def check(cloud, expected):
    with take_turns():
        first, source = start(cloud, "a", address())
        same(expected, {**expected, "backlog": backlog(first), "objects": objects_of(source, ["photos"])})
        second, replica = start(cloud, "b", DESTINATION)
        wait_for("the queue is sent", lambda: not backlog(first)["pending"])
        same([digests(FINAL)], [current(replica)], ("the second site",))
        same(sorted(FINAL), sorted(current(replica)), ("the keys of the second site",))
        same("ann", replica.do("GET", "/photos/labelled")[0].get("x-amz-meta-author"), ("the replicated metadata",))
        same("standby", backlog(second)["role"], ("the role of the second site",))
        first.run("s3", "bucket", "compare", "photos", "--metadata")
        older = [each for each in expected["objects"] if each.get("path") == "/photos/labelled"][-1]
        source.do("DELETE", "/photos/labelled", {"versionId": older["listed"]["VersionId"][0]})
        first.run("s3", "heal", "--scrub", codes=EXIT_CODES)
        same(digests(FINAL), current(source), ("after a version with shared data was deleted",))
        cloud.shut_down()
    return "four queued changes reach the second site, a deletion among them; shared data outlives one of its versions"

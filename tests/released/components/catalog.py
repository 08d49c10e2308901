"""A LightningStor disk with its own catalog and SSE-S3 objects under two master keys, with and without its store."""

import shutil

from core.keys import b64
from user_machine import Wrong, wait_for

from .common import address, http, lines, same, sha
from .objects import DOCUMENTS, finish, objects_of
from .s3_client import S3

KEY = ("ann-key", "the-secret-of-ann")
MASTER_KEYS = [b64(lines(name, 32)) for name in ("new master key", "old master key")]
SSE = {"x-amz-server-side-encryption": "AES256"}
BY_DEFAULT = (
    b"<ServerSideEncryptionConfiguration><Rule><ApplyServerSideEncryptionByDefault><SSEAlgorithm>AES256</SSEAlgorithm>"
    b"</ApplyServerSideEncryptionByDefault></Rule></ServerSideEncryptionConfiguration>"
)


def start(cloud, folder, keys=MASTER_KEYS, page="/readyz"):
    at, file = address(), cloud.file("master.key", "\n".join(keys) + "\n")
    flags = ["--data-dir", folder, "--listen", at, "--listen-peer", address(), "--encryption-key-file", file]
    return S3(
        cloud.ready(cloud.service("s3", "s3", "serve", "--name", "n1", "--copies", 1, *flags), f"http://{at}", page),
        KEY,
    )


def add_user(cloud):
    cloud.run("s3", "user", "create", "ann", "--access-key", KEY[0], "--secret-file", cloud.file("secret", KEY[1]))


def look(s3):
    return {
        "objects": objects_of(s3, ["vault"]),
        "default encryption": s3.xml("GET", "/vault", {"encryption": ""}),
        "range": sha(s3.do("GET", "/vault/report", headers={"range": "bytes=33333-66666"})[1]),
        "anonymous reads": {key: http("GET", f"{s3.url}/vault/{key}")[0] for key in ("public", "report")},
    }


def make(cloud):
    cloud.store()
    s3 = start(cloud, cloud.data / "disk", MASTER_KEYS[1:])
    add_user(cloud)
    wait_for("a bucket is created", lambda: s3.do("PUT", "/vault"))
    s3.do("PUT", "/vault", {"versioning": ""}, DOCUMENTS["versions", "versioning"].encode())
    bodies = [lines("confidential", size) for size in (100, 70_001, 5000, 200)]
    wait_for("an object is encrypted", lambda: s3.do("PUT", "/vault/report", body=bodies[0], headers=SSE))
    cloud.stop(cloud.started[-1])
    s3 = start(cloud, cloud.data / "disk")
    s3.do("PUT", "/vault", {"encryption": ""}, BY_DEFAULT)
    s3.do("PUT", "/vault/report", body=bodies[1], headers={"x-amz-tagging": "a=1", "x-amz-meta-author": "ann"})
    upload = s3.xml("POST", "/vault/parts", {"uploads": ""})["UploadId"][0]
    finish(
        s3,
        "/vault/parts",
        upload,
        [s3.do("PUT", "/vault/parts", {"uploadId": upload, "partNumber": 1}, bodies[2])[0]["etag"]],
    )
    for setting in ("publicAccessBlock", "ownershipControls"):
        s3.do("DELETE", "/vault", {setting: ""})
    s3.do("PUT", "/vault/public", body=bodies[3], headers={"x-amz-acl": "public-read"})
    s3.do("DELETE", "/vault/gone", {"versionId": s3.do("PUT", "/vault/gone", body=b"gone")[0]["x-amz-version-id"]})
    seen = look(s3)
    same(sorted(map(sha, bodies)), sorted(each["sha256"] for each in seen["objects"] if "path" in each))
    cloud.shut_down()
    if any(b"confidential" in file.read_bytes() for file in cloud.data.rglob("*") if file.is_file()):
        raise Wrong("an object is stored unencrypted")
    return {"seen": seen}


def check(cloud, expected):
    shutil.copytree(cloud.data / "disk", cloud.folder / "disk")
    cloud.store()
    same(expected["seen"], look(start(cloud, cloud.data / "disk")))
    cloud.shut_down()
    cloud.store(cloud.folder / "empty-store")
    s3 = start(cloud, cloud.folder / "disk", page="/livez")
    wait_for("the rebuild succeeds", lambda: cloud.run("s3", "rebuild"))
    same(expected["seen"], wait_for("objects are served", lambda: look(s3)), ("rebuilt from the disk",))
    return "4 encrypted versions under two master keys, also after a rebuild from the disk alone"

"""LightningStor on six servers, so that there are copies and shards: their disks, and the store with the names."""

import hashlib
import json
import zlib

from core.keys import b64
from user_machine import wait_for

from .common import CENTURY_DAYS, address, http, lines, pick, same, sha
from .s3_client import S3

SERVERS = 6
KEYS = {name: (f"{name}-key", f"the-secret-of-{name}") for name in ("ann", "loki")}
BUCKETS = ("plain", "versions", "locked")
LOKI = {"Version": "2012-10-17", "Statement": [
    {"Effect": "Allow", "Action": ["s3:GetObject"], "Resource": ["arn:aws:s3:::plain/*"]},
    {"Effect": "Deny", "Action": ["s3:*"], "Resource": ["arn:aws:s3:::plain/large"]},
]}  # fmt: skip
PUBLIC = {"Version": "2012-10-17", "Statement": [
    {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::plain/public/*"},
]}  # fmt: skip
TAGS = "<Tagging><TagSet><Tag><Key>team</Key><Value>shop</Value></Tag></TagSet></Tagging>"
DOCUMENTS = {
    ("plain", "policy"): json.dumps(PUBLIC),
    ("plain", "tagging"): TAGS,
    ("plain", "cors"): "<CORSConfiguration><CORSRule><AllowedOrigin>https://shop.example</AllowedOrigin>"
    "<AllowedMethod>GET</AllowedMethod></CORSRule></CORSConfiguration>",
    ("plain", "lifecycle"): "<LifecycleConfiguration><Rule><ID>old</ID><Filter><Prefix>tmp/</Prefix></Filter>"
    "<Status>Enabled</Status><Expiration><Days>7</Days></Expiration></Rule></LifecycleConfiguration>",
    ("versions", "versioning"): "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>",
    ("locked", "object-lock"): "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>"
    "<DefaultRetention><Mode>GOVERNANCE</Mode><Years>50</Years></DefaultRetention></Rule></ObjectLockConfiguration>",
}
OF_NOW = ("date", "server", "connection", "x-amz-request-id", "x-amz-id-2")
LAST_PART = lines("last part", 1000)


def start(cloud):
    cloud.store()
    servers = {}
    for number in range(1, SERVERS + 1):
        at, flags = address(), ["--name", f"n{number}", "--data-dir", cloud.data / f"disk-{number}"]
        if cloud.release != "0.2.0":  # Since 0.3.0, the stored open upload would be aborted after seven days.
            flags += ["--abort-uploads-after", f"{CENTURY_DAYS}d"]
        servers[f"http://{at}"] = cloud.service(
            f"s3-{number}", "s3", "serve", *flags, "--listen", at, "--listen-peer", address()
        )
    for url, process in servers.items():
        cloud.ready(process, url)
    wait_for(
        "all servers are there",
        lambda: {each["url"] for each in cloud.json("s3", "status", codes=range(10))["servers"]} == {*servers},
    )
    return servers


def objects_of(s3, buckets=BUCKETS):
    found = []
    for bucket in buckets:
        listed = s3.xml("GET", f"/{bucket}", {"versions": ""})
        found.append({"bucket": bucket, "deleted": listed.get("DeleteMarker", [])})
        for version in listed["Version"]:
            path, which = f"/{bucket}/{version['Key'][0]}", {"versionId": version["VersionId"][0]}
            told, body = s3.do("GET", path, which, headers={"x-amz-checksum-mode": "ENABLED"})
            told = {name: value for name, value in told.items() if name not in OF_NOW}
            tags = s3.xml("GET", path, {**which, "tagging": ""})
            found.append({"path": path, "listed": version, "headers": told, "tags": tags, "sha256": sha(body)})
    return found


def look(cloud, url):
    ann, loki = S3(url, KEYS["ann"]), S3(url, KEYS["loki"])
    documents = {f"{b}?{name}": ann.xml("GET", f"/{b}", {name: ""}) for b, name in DOCUMENTS if name != "policy"}
    (upload,) = ann.xml("GET", "/plain", {"uploads": ""})["Upload"]
    objects = objects_of(ann)
    locked = {
        each["path"]: each["listed"]["VersionId"][0] for each in objects if each.get("path", "").startswith("/locked")
    }
    return {
        "objects": objects,
        "documents": {**documents, "plain?policy": json.loads(ann.do("GET", "/plain", {"policy": ""})[1])},
        "open upload": {
            **upload,
            "parts": ann.xml("GET", "/plain/unfinished", {"uploadId": upload["UploadId"][0]})["Part"],
        },
        "second part": sha(ann.do("GET", "/plain/parts", {"partNumber": 2})[1]),
        "range": sha(ann.do("GET", "/plain/large", headers={"range": "bytes=700000-1100000"})[1]),
        "answers": {
            "nobody reads public/a": http("GET", f"{url}/plain/public/a")[0],
            "nobody reads small": http("GET", f"{url}/plain/small")[0],
            "loki reads small": loki.attempt("GET", "/plain/small")[0],
            "loki reads large": loki.attempt("GET", "/plain/large")[0],
            "loki writes": loki.attempt("PUT", "/plain/mine", body=b"x")[0],
            "what was deleted": ann.attempt("GET", "/plain/deleted")[0],
            **{f"delete {path}": ann.attempt("DELETE", path, {"versionId": v})[0] for path, v in locked.items()},
        },
        "users": cloud.json("s3", "user", "list"),
        "buckets": [pick(b, "name", "owner", "project", "quota_bytes") for b in cloud.json("s3", "bucket", "list")],
    }


def finish(s3, path, upload, tags):
    parts = "".join(f"<Part><PartNumber>{n}</PartNumber><ETag>{tag}</ETag></Part>" for n, tag in enumerate(tags, 1))
    s3.do("POST", path, {"uploadId": upload}, f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>".encode())


def make(cloud):
    url = next(iter(start(cloud)))
    for name, (access, secret) in KEYS.items():
        policy = ["--policy", cloud.file("loki.json", json.dumps(LOKI))] if name == "loki" else []
        cloud.run(
            "s3", "user", "create", name, "--access-key", access, "--secret-file", cloud.file("secret", secret), *policy
        )
    cloud.run("s3", "bucket", "create", "plain", "--owner", "ann", "--quota", "1GiB")
    s3, written = S3(url, KEYS["ann"]), set()
    s3.attempt("DELETE", "/plain", {"publicAccessBlock": ""})  # Release 0.2.0 has no such setting.
    s3.do("PUT", "/versions")
    s3.do("PUT", "/locked", headers={"x-amz-bucket-object-lock-enabled": "true"})

    def put(path, body, query=None, **headers):
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        written.add(sha(body))
        return s3.do("PUT", path, query, body, {"content-md5": b64(hashlib.md5(body).digest()), **headers})[0]

    put("/versions/doc", b"from before versioning")
    for (bucket, name), text in DOCUMENTS.items():
        put(f"/{bucket}", text.encode(), {name: ""})
    small = b"hello"
    crc = b64(zlib.crc32(small).to_bytes(4, "big"))
    put(
        "/plain/small",
        small,
        content_type="text/plain",
        cache_control="max-age=5",
        x_amz_meta_author="ann",
        x_amz_tagging="a=1&b=2",
        x_amz_checksum_crc32=crc,
    )
    put("/plain/empty", b"")
    put("/plain/größe/漢字 +%.txt", b"a name of letters from elsewhere")
    put("/plain/public/a", b"for everybody")
    put("/plain/medium", lines("replaced", 100_000))
    put("/plain/deleted", lines("deleted", 100_000))
    put("/plain/medium", lines("medium", 200_000))
    put("/plain/large", lines("large", (1 << 20) + 300_001))
    s3.do("DELETE", "/plain/deleted")
    s3.do("PUT", "/plain/copy", headers={"x-amz-copy-source": "/plain/medium"})
    for text in ("first", "second"):
        put("/versions/doc", lines(text, 40_000))
    put("/versions/hidden", b"behind a marker")
    s3.do("DELETE", "/versions/hidden")
    put("/locked/by-default", b"governed")
    put(
        "/locked/for-long",
        b"kept",
        x_amz_object_lock_mode="COMPLIANCE",
        x_amz_object_lock_retain_until_date="2100-01-01T00:00:00Z",
    )
    put("/locked/held", b"held", x_amz_object_lock_legal_hold="ON")
    first = lines("first part", 5 << 20)
    for name, parts in (("parts", [first, LAST_PART]), ("unfinished", [first])):
        upload = s3.xml("POST", f"/plain/{name}", {"uploads": ""})["UploadId"][0]
        tags = [
            put(f"/plain/{name}", part, {"uploadId": upload, "partNumber": n})["etag"]
            for n, part in enumerate(parts, 1)
        ]
        if name == "parts":
            finish(s3, "/plain/parts", upload, tags)
    whole = sha(first + LAST_PART)
    cloud.run("s3", "heal")
    seen = look(cloud, url)
    assert {each["sha256"] for each in seen["objects"] if "path" in each} <= written | {whole}
    cloud.shut_down()
    return {"seen": seen, "finished upload": whole}


def check(cloud, expected):
    servers = start(cloud)
    url, *others = servers
    same(expected["seen"], look(cloud, url))
    cloud.run("s3", "heal", "--scrub")
    last = cloud.json("s3", "status")["healing"]["last"]
    same({"lost": [], "copied_bytes": 0, "unreadable": 0}, last, ("a scrub of all disks",))
    cloud.stop(*(servers[other] for other in others[:2]))  # shards have to be computed now
    s3 = S3(url, KEYS["ann"])
    same(expected["seen"]["objects"], objects_of(s3), ("with four servers",))
    upload = expected["seen"]["open upload"]
    part = s3.do("PUT", "/plain/unfinished", {"uploadId": upload["UploadId"][0], "partNumber": 2}, LAST_PART)[0]
    finish(s3, "/plain/unfinished", upload["UploadId"][0], [upload["parts"][0]["ETag"][0], part["etag"]])
    same(expected["finished upload"], sha(s3.do("GET", "/plain/unfinished")[1]), ("an old upload, finished now",))
    count = sum("path" in each for each in expected["seen"]["objects"])
    return f"{count} versions of objects, also without two of {SERVERS} servers; policies, locks, an open upload"

"""Objects with authenticated encryption: SSE-S3 at the boundaries of a segment, SSE-C, and an open upload."""

import hashlib

from core.keys import b64
from user_machine import Wrong, wait_for

from . import catalog
from .common import CENTURY_DAYS, address, lines, same, sha
from .objects import finish
from .s3_client import S3

SEGMENT = 1 << 16
CUSTOMER_KEY = lines("customer key", 32)
SSE_C = {
    "x-amz-server-side-encryption-customer-algorithm": "AES256",
    "x-amz-server-side-encryption-customer-key": b64(CUSTOMER_KEY),
    "x-amz-server-side-encryption-customer-key-md5": b64(hashlib.md5(CUSTOMER_KEY).digest()),
}
SIZES = {"customer": SEGMENT + 1, "empty": 0, "segment": SEGMENT, "upload": 1000}


def start(cloud):
    cloud.store()
    at, keys = address(), cloud.file("master.key", catalog.MASTER_KEYS[0])
    flags = [
        "--data-dir",
        cloud.data / "disk",
        "--listen",
        at,
        "--listen-peer",
        address(),
        "--encryption-key-file",
        keys,
    ]
    server = cloud.service(
        "s3", "s3", "serve", "--name", "n1", "--copies", 1, "--abort-uploads-after", f"{CENTURY_DAYS}d", *flags
    )
    return S3(cloud.ready(server, f"http://{at}"), catalog.KEY)


def body(name):
    return lines("confidential", SIZES[name])


def make(cloud):
    s3 = start(cloud)
    catalog.add_user(cloud)
    wait_for("a bucket is created", lambda: s3.do("PUT", "/vault"))
    wait_for("encryption is available", lambda: s3.do("PUT", "/vault", {"encryption": ""}, catalog.BY_DEFAULT))
    for name in ("customer", "empty", "segment"):
        s3.do("PUT", f"/vault/{name}", body=body(name), headers=SSE_C if name == "customer" else {})
    upload = s3.xml("POST", "/vault/upload", {"uploads": ""})["UploadId"][0]
    part = s3.do("PUT", "/vault/upload", {"uploadId": upload, "partNumber": 1}, body("upload"))[0]["etag"]
    cloud.shut_down()
    if any(b"confidential" in file.read_bytes() for file in cloud.data.rglob("*") if file.is_file()):
        raise Wrong("an object is stored unencrypted")
    return {"upload": upload, "part": part}


def check(cloud, expected):
    s3 = start(cloud)
    wait_for("the upload is completed", lambda: [finish(s3, "/vault/upload", expected["upload"], [expected["part"]])])
    same(SIZES, {each["Key"][0]: int(each["Size"][0]) for each in s3.xml("GET", "/vault")["Contents"]}, ("the sizes",))
    for name in SIZES:
        same(
            sha(body(name)),
            sha(s3.do("GET", f"/vault/{name}", headers=SSE_C if name == "customer" else {})[1]),
            (name,),
        )
    tail = s3.do("GET", "/vault/customer", headers={**SSE_C, "range": "bytes=-9"})[1]
    same(sha(body("customer")[-9:]), sha(tail), ("a range across two segments",))
    same(400, s3.attempt("GET", "/vault/customer")[0], ("a read without the customer's key",))
    return "SSE-S3 and SSE-C objects in AES-GCM segments; an open encrypted upload is completed"

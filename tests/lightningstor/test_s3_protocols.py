"""What must hold whatever the timing: the healer's plans and its fence, lost answers of the store, and signatures."""

import asyncio
import contextlib
import hashlib
import json
import random
import re
import secrets
import signal
import socket
import time
from http.client import HTTPResponse

import pytest
from s3_cluster import MIB, S3Cluster, keys, open_up, read

from plasmacloud.base import pki
from plasmacloud.base.address import Address
from plasmacloud.base.errors import StorageError
from plasmacloud.client import Client, OutcomeUnknown
from plasmacloud.common.s3_protocol.signing import Signer, canonical_path, canonical_query
from plasmacloud.lightningstor.data.local_disk import LocalDisk
from plasmacloud.lightningstor.data.piece_files import PieceFiles
from plasmacloud.lightningstor.data.repair_plan import plan_repair, spread
from plasmacloud.lightningstor.data.stripes import piece_checksum
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.records import Blob, ObjectDisk, Version
from plasmacloud.rpc.bulk import BulkChannel, BulkFailed
from served_cluster import http
from support.wait import DEADLINE_S, wait_until


@pytest.mark.parametrize("shards", [[0, 0, 0], [0, 1, 2, 3, 4, 5]])
def test_a_healing_plan_converges_and_removes_only_redundant_pieces(shards):
    rng, removed = random.Random(1), 0
    for _ in range(1500):
        disks = [
            ObjectDisk(id=str(n), server=f"n{rng.randrange(9)}", path="", size_bytes=1, leaving=rng.random() < 0.1)
            for n in range(rng.randrange(2, 16))
        ]
        free = {disk.id: rng.randrange(8) for disk in disks if rng.random() < 0.9}
        awaited = {disk.id for disk in disks if disk.id not in free and rng.random() < 0.5}
        held = [(disk, shard) for disk in disks if disk.id in free for shard in set(shards) if rng.random() < 0.25]
        plan = plan_repair(shards, held, disks, free, awaited)
        after = [each for each in held + plan.make if each not in plan.surplus]
        if plan.surplus:
            assert sorted(shard for _, shard in after) == shards
            assert len({disk.server for disk, _ in after if not disk.leaving}) == len(shards)
            removed += 1
        assert len(spread(shards, after)) >= len(spread(shards, held))
        assert plan_repair(shards, after, disks, free, awaited)[1:] == ([], [])
    assert removed > 100


def test_a_stale_healer_cannot_remove_a_piece_that_a_newer_one_relies_on(tmp_path):
    async def main():
        with contextlib.closing(LocalDisk(PieceFiles(tmp_path, "ours"), fence=1)) as disk:
            await disk.put([(b"p", piece_checksum(b"p", b"data"), b"data")])
            assert await disk.vouch(b"p", 7)
            with pytest.raises(StorageError):
                await disk.remove([b"p"], 6)
            assert await disk.get(b"p")
            await disk.remove([b"p"], 8)
            assert not await disk.vouch(b"p", 8)

    asyncio.run(main())


@pytest.mark.parametrize("executed", [True, False])
def test_a_commit_whose_answer_is_lost_happens_once(objects, bucket, executed):
    class Unlucky(Client):
        lost = None

        async def txn(self, txn):
            if txn.read_only or self.lost:
                return await super().txn(txn)
            self.lost = txn
            if executed:
                await super().txn(txn)
            raise OutcomeUnknown("no answer")

    async def main():
        async def add(change):
            change.adopt(blob := Blob(secrets.token_bytes(12) + (1).to_bytes(4), 0, False))
            return await change.add(Version(blob=blob))

        async with Unlucky([objects.endpoint]) as client:
            catalog = Catalog(client, "test")
            found = next(each for each in await catalog.buckets() if each.name == bucket)
            await catalog.change(found, "k", add)
            assert not (await client.txn(client.lost)).succeeded, "however late it comes"
            assert (await catalog.usage(bucket)).versions == 1

    objects.client().put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    asyncio.run(main())


def test_a_write_whose_client_has_long_gone_is_not_committed(objects, s3, bucket):
    """The other disks hang meanwhile. Committed then, it would replace what its client has written since."""

    def refusals():
        return re.findall(rb'"PutObject",status="400"} \S+', http(f"{objects.url()}/metrics")[1])

    url, before = s3.generate_presigned_url("put_object", {"Bucket": bucket, "Key": "k"}), refusals()
    head = f"PUT {url.removeprefix(objects.url())} HTTP/1.1\r\nHost: {objects.url().partition('//')[2]}\r\n"
    with contextlib.ExitStack() as frozen:
        with socket.create_connection(("127.0.0.1", objects.ports["n1"][0]), timeout=DEADLINE_S) as client:
            client.sendall(f"{head}Content-Length: 4\r\nExpect: 100-continue\r\n\r\n".encode())
            assert b" 100 " in client.recv(100)
            for name in ("n2", "n3"):
                objects.servers[name].signal(signal.SIGSTOP)
                frozen.callback(objects.servers[name].signal, signal.SIGCONT)
            client.sendall(b"late")
        refusals()  # by its answer the server has seen the end
        time.sleep(1.2)
    wait_until(lambda: refusals() != before, "it is refused")
    assert keys(s3, bucket) == []
    objects.wait_safe()


def test_a_chunk_beyond_the_announced_length_is_refused_before_its_bytes(objects, s3, bucket):
    open_up(s3, bucket)
    everybody = {"Effect": "Allow", "Principal": "*", "Action": "*", "Resource": f"arn:aws:s3:::{bucket}*"}
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": everybody}))
    head = (
        f"PUT /{bucket}/k HTTP/1.1\r\nHost: a\r\nContent-Length: 100000\r\nx-amz-decoded-content-length: 4\r\n"
        "x-amz-content-sha256: STREAMING-UNSIGNED-PAYLOAD-TRAILER\r\nx-amz-trailer: x-amz-checksum-crc32\r\n\r\n"
    )
    with socket.create_connection(("127.0.0.1", objects.ports["n1"][0]), timeout=DEADLINE_S) as client:
        client.sendall(f"{head}3\r\nabc\r\nffff\r\n".encode())
        with contextlib.closing(HTTPResponse(client)) as answer:
            answer.begin()
            assert (answer.status, b"more than 4 bytes" in answer.read()) == (400, True)
    assert keys(s3, bucket) == []


def test_disk_requests_need_the_cluster_secret(objects):
    with pytest.raises(BulkFailed, match="connection lost"):
        asyncio.run(
            BulkChannel(Address("127.0.0.1", objects.ports["n1"][1]), b"guess", None).call(3, b"", timeout_s=30)
        )


def test_mangled_requests_never_get_an_internal_error(objects, s3, bucket):
    open_up(s3, bucket)
    everybody = {"Effect": "Allow", "Principal": "*", "Action": "*", "Resource": f"arn:aws:s3:::{bucket}*"}
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": everybody}))
    s3.put_object(Bucket=bucket, Key="k", Body=b"0123456789")
    form = '--X\r\nContent-Disposition: form-data; name="{}"\r\n\r\nf\r\n'
    chunked = "x-amz-content-sha256: STREAMING-UNSIGNED-PAYLOAD-TRAILER\r\nx-amz-trailer: x-amz-checksum-crc32"
    requests = [
        (
            "GET",
            "/k?partNumber=1&versionId=null",
            "Range: bytes=1-3\r\nIf-Modified-Since: Fri, 25 Dec 2020 04:00:00 GMT",
            "",
        ),
        ("GET", "?list-type=2&prefix=%C3%A9&continuation-token=6b&max-keys=1", "Origin: a", ""),
        (
            "GET",
            "/k",
            "Authorization: AWS4-HMAC-SHA256 Credential=a/20200101/r/s3/aws4_request, SignedHeaders=host, Signature=0",
            "",
        ),
        ("PUT", "/c", chunked, "1\r\na\r\n0\r\nx-amz-checksum-crc32:6Le+Qw==\r\n\r\n"),
        ("PUT", "/d", f"x-amz-copy-source: {bucket}/k\r\nx-amz-tagging: a=%41", ""),
        (
            "POST",
            "",
            "Content-Type: multipart/form-data; boundary=X",
            form.format("key") + form.format("file") + "--X--\r\n",
        ),
        ("POST", "?delete", "a: b", "<Delete><Object><Key>d</Key><VersionId>null</VersionId></Object></Delete>"),
    ]
    rng, seen = random.Random(1), set()
    for _ in range(500):
        method, *parts = (bytearray(each.encode()) for each in rng.choice(requests))
        at = rng.randrange(len(part := rng.choice(parts)) + 1)
        part[at : at + rng.choice((0, 1, 999))] = rng.choice(
            (b"%00", b"\xff", b"%ff", b"9" * 30, b'"', b";", b"-", b"", b"<", b"=")
        )
        with socket.create_connection(("127.0.0.1", objects.ports["n1"][0]), 60) as link:
            said = method, bucket.encode(), parts[0], len(parts[2]), parts[1], parts[2]
            link.sendall(b"%b /%b%b HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n%b\r\n\r\n%b" % said)
            seen.add(link.recv(12)[9:])
        assert not seen & {b"500", b""}, said
    assert {b"200", b"204", b"400", b"403", b"404"} <= seen


def test_over_tls_boto3_sends_chunks_with_a_trailer(tmp_path):
    pki.init_authority(tmp_path)
    pki.issue(tmp_path, "s3", ["127.0.0.1"])
    with S3Cluster(
        tmp_path, "--copies", "1", "--tls-cert", f"{tmp_path}/s3.crt", "--tls-key", f"{tmp_path}/s3.key"
    ) as cluster:
        cluster.launch("n1")
        wait_until(lambda: "serving S3" in cluster.log("n1") and cluster.status()["serving"], "it serves")
        s3, body = cluster.client(ca=f"{tmp_path}/ca.crt"), random.randbytes(3 * MIB)
        s3.create_bucket(Bucket="data")
        s3.put_object(Bucket="data", Key="k", Body=body)
        assert read(s3, "data", "k") == body
        assert "ContentEncoding" not in s3.head_object(Bucket="data", Key="k")
        for number in range(3):  # the key is presumed missing, so the request is judged again behind its trailer
            s3.put_object(Bucket="data", Key=f"new-{number}", Body=b"")
            s3.put_object(Bucket="data", Key="k", Body=b"%d" % number)
            assert read(s3, "data", "k", ChecksumMode="ENABLED") == b"%d" % number


def test_paths_and_queries_are_canonicalized_for_signing():
    assert [canonical_path(each) for each in ("", "/a b/%7e*//../%c3%a9")] == ["/", "/a%20b/~%2A//../%C3%A9"]
    assert canonical_query("b=x/y&a-b=1&a&X-Amz-Signature=0") == "a=&a-b=1&b=x%2Fy"


def test_chunks_and_trailers_are_signed_as_in_the_examples_of_s3s_reference():
    signer = Signer(
        "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY", "20130524T000000Z", "20130524/us-east-1/s3/aws4_request"
    )
    signature = "106e2a8a18243abcf37539882f36619c00e2dfc72633413f02d3b74544bfeb8e"
    for size in (65_536, 1024, 0):
        signature = signer.chunk(signature, hashlib.sha256(b"a" * size).hexdigest())
    assert signature.startswith("2ca2aba2005185cf")
    assert signer.trailer(signature, b"x-amz-checksum-crc32c:sOO8/Q==\n").startswith("d81f82fc3505edab")

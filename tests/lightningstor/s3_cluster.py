"""LightningStor, and boto3 to speak to it."""

import contextlib
import sqlite3

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from served_cluster import ServedCluster
from support.wait import DEADLINE_S

ROOT = "root-key", "a secret of the tests"
MIB = 1 << 20


class S3Cluster(ServedCluster):
    def __init__(self, directory, *flags, store_flags=(), long_leases=False):
        super().__init__(
            "s3",
            directory,
            *flags,
            env={"MINIO_ROOT_USER": ROOT[0], "MINIO_ROOT_PASSWORD": ROOT[1]},
            store_flags=store_flags,
            long_leases=long_leases,
        )
        self._clients = []

    def __exit__(self, *failure):
        for client in self._clients:
            client.close()
        super().__exit__(*failure)

    def client(self, name="n1", key=ROOT, ca=None, **config):
        url = self.url(name).replace("http", "https") if ca else self.url(name)
        config = Config(**{"signature_version": "s3v4", "retries": {"total_max_attempts": 1}, **config})
        keys = {"aws_access_key_id": key[0], "aws_secret_access_key": key[1]}
        self._clients.append(boto3.client("s3", "us-east-1", endpoint_url=url, config=config, verify=ca, **keys))
        return self._clients[-1]

    def user(self, name, *flags):
        made = self.ask("user", "create", name, *flags)
        return self.client(key=(made["access_key_id"], made["secret_access_key"]))

    def variables(self):
        return {"AWS_ENDPOINT_URL": self.url(), "AWS_ACCESS_KEY_ID": ROOT[0], "AWS_SECRET_ACCESS_KEY": ROOT[1]}

    def sql(self, name, statement):
        with contextlib.closing(sqlite3.connect(self.directory / name / "pieces.db", timeout=DEADLINE_S)) as disk, disk:
            return disk.execute(statement).fetchall()

    def pieces(self, name):
        return {piece for (piece,) in self.sql(name, "SELECT name FROM pieces")}


@contextlib.contextmanager
def refused(code):
    with pytest.raises(ClientError) as caught:
        yield
    assert caught.value.response["Error"]["Code"] == code, caught.value


def open_up(s3, bucket):
    """Let a bucket have ACLs and public policies."""
    s3.delete_public_access_block(Bucket=bucket)
    s3.delete_bucket_ownership_controls(Bucket=bucket)


def read(s3, bucket, key, **more):
    return s3.get_object(Bucket=bucket, Key=key, **more)["Body"].read()


def keys(s3, bucket):
    return [each["Key"] for each in s3.list_objects_v2(Bucket=bucket).get("Contents", [])]


def upload_in_parts(s3, bucket, key, bodies, algorithm="SHA256"):
    target, field, parts = {"Bucket": bucket, "Key": key}, f"Checksum{algorithm}", []
    target["UploadId"] = s3.create_multipart_upload(**target, ChecksumAlgorithm=algorithm)["UploadId"]
    for number, body in enumerate(bodies, 1):
        part = s3.upload_part(**target, PartNumber=number, Body=body, ChecksumAlgorithm=algorithm)
        parts.append({"PartNumber": number, "ETag": part["ETag"], field: part[field]})
    return s3.complete_multipart_upload(**target, MultipartUpload={"Parts": parts})

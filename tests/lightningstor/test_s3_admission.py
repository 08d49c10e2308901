"""Cached keys and buckets never hide a change that was made through another server."""

import json

import msgspec
import pytest
from s3_cluster import keys, read, refused

from plasmacloud.client import SyncClient
from plasmacloud.common.s3_protocol.access_keys import AccessKey
from plasmacloud.lightningstor import records
from support.wait import DEADLINE_S

EVERYTHING = {"Effect": "Allow", "Action": "s3:*", "Resource": "arn:aws:s3:::*"}


@pytest.fixture(scope="module")
def store(objects):
    with SyncClient([objects.endpoint], timeout=DEADLINE_S) as client:
        yield client


@pytest.fixture(scope="module")
def elsewhere(objects):
    return objects.client("n2")


@pytest.fixture
def ann(objects, store, bucket):
    """Her key has the name of the bucket."""
    set_key(store, bucket)
    return objects.client(key=(bucket, "her secret"))


def set_key(store, name, secret="her secret", statement=EVERYTHING):
    key = AccessKey(id=name, secret=secret, user="ann", policies={"p": json.dumps({"Statement": [statement]})})
    store.put(records.ACCESS_KEYS + name.encode(), msgspec.json.encode(key))


ASKS = {
    "put": lambda s3, bucket, key: s3.put_object(Bucket=bucket, Key=key, Body=b"abc"),
    "list": lambda s3, bucket, key: s3.list_objects_v2(Bucket=bucket),
    "list folders": lambda s3, bucket, key: s3.list_objects(Bucket=bucket, Delimiter="/"),
    "list behind the prefix": lambda s3, bucket, key: s3.list_objects_v2(Bucket=bucket, Prefix="a", StartAfter="z"),
}


@pytest.mark.parametrize("ask", ASKS.values(), ids=ASKS)
def test_permission_changes_apply_to_the_next_request(store, elsewhere, ann, bucket, ask):
    resources = [f"arn:aws:s3:::{bucket}", f"arn:aws:s3:::{bucket}/*"]
    denial = json.dumps({"Statement": [{**EVERYTHING, "Effect": "Deny", "Principal": "*", "Resource": resources}]})
    changes = [
        ("InvalidAccessKeyId", lambda: store.delete(records.ACCESS_KEYS + bucket.encode())),
        ("SignatureDoesNotMatch", lambda: set_key(store, bucket, secret="another one")),
        ("AccessDenied", lambda: set_key(store, bucket, statement={**EVERYTHING, "Action": "s3:GetObject"})),
        (
            "AccessDenied",
            lambda: elsewhere.put_bucket_policy(Bucket=bucket, Policy=denial),
        ),
    ]
    for number, (code, take_away) in enumerate(changes * 2):
        for again in "ab":
            ask(ann, bucket, f"allowed-{number}{again}")
        take_away()
        with refused(code):
            ask(ann, bucket, "refused")
        set_key(store, bucket)
        elsewhere.delete_bucket_policy(Bucket=bucket)
    assert "refused" not in keys(elsewhere, bucket)


@pytest.mark.parametrize("ask", ASKS.values(), ids=ASKS)
def test_a_denial_is_not_cached(store, ann, bucket, ask):
    for _ in range(3):
        set_key(store, bucket, statement={**EVERYTHING, "Action": "s3:GetBucketLocation"})
        ann.get_bucket_location(Bucket=bucket)
        set_key(store, bucket)
        assert ask(ann, bucket, "a")["ResponseMetadata"]["HTTPStatusCode"] == 200


@pytest.mark.parametrize("ask", ASKS.values(), ids=ASKS)
def test_a_deleted_or_recreated_bucket_is_noticed(s3, elsewhere, bucket, ask):
    def remove():
        elsewhere.delete_object(Bucket=bucket, Key="a")
        elsewhere.delete_bucket(Bucket=bucket)

    for _ in range(3):
        ask(s3, bucket, "a")
        remove()
        elsewhere.create_bucket(Bucket=bucket)
        ask(s3, bucket, "a")
        remove()
        with refused("NoSuchBucket"):
            ask(s3, bucket, "a")
        elsewhere.create_bucket(Bucket=bucket)


def test_an_object_that_was_presumed_missing_is_replaced_and_counted_once(objects, s3, elsewhere, bucket):
    for number in range(5):
        s3.put_object(Bucket=bucket, Key=f"new-{number}", Body=b"")
        elsewhere.put_object(Bucket=bucket, Key=f"old-{number}", Body=b"theirs")
        s3.put_object(Bucket=bucket, Key=f"old-{number}", Body=b"ours")
        assert read(elsewhere, bucket, f"old-{number}") == b"ours"
    with SyncClient([objects.endpoint], timeout=DEADLINE_S) as store:
        usages = [records.decode_usage(kv.value) for kv in store.get(records.usage_key(bucket), prefix=True)]
    assert (sum(each.size for each in usages), sum(each.versions for each in usages)) == (20, 10)


def test_versioning_holds_from_the_next_request_on(s3, elsewhere, bucket):
    for key in "ab":
        s3.put_object(Bucket=bucket, Key=key, Body=b"first")
    elsewhere.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    elsewhere.delete_object(Bucket=bucket, Key="b")
    assert keys(s3, bucket) == ["a"]
    assert s3.put_object(Bucket=bucket, Key="a", Body=b"second")["VersionId"] != "null"
    assert read(s3, bucket, "a", VersionId="null") == b"first"

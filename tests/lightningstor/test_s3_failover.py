"""One of three real S3 servers is killed."""

from s3_cluster import keys, read


def test_objects_stay_readable_and_writable_after_a_server_is_killed(objects, s3, bucket):
    objects.wait_safe()
    s3.put_object(Bucket=bucket, Key="before", Body=b"1" * 300_000)
    objects.servers["n1"].kill()
    objects.client("n2").put_object(Bucket=bucket, Key="after", Body=b"2")
    survivor = objects.client("n3")
    assert {key: read(survivor, bucket, key) for key in keys(survivor, bucket)} == {
        "before": b"1" * 300_000,
        "after": b"2",
    }

"""Three servers that all tests of a module share, and a bucket for each test."""

import random
import secrets

import pytest
from s3_cluster import S3Cluster


@pytest.fixture(scope="module")
def objects(tmp_path_factory):
    with S3Cluster(tmp_path_factory.mktemp("s3"), "--domain", "s3.test", long_leases=True) as cluster:
        cluster.start("n1", "n2", "n3")
        yield cluster


@pytest.fixture(scope="module")
def s3(objects):
    return objects.client()


@pytest.fixture
def bucket(s3):
    s3.create_bucket(Bucket=(name := f"b-{secrets.token_hex(6)}"))
    return name


@pytest.fixture(autouse=True)
def _repeatable_contents(request):
    random.seed(request.node.name)

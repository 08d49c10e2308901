"""The pytest plugin with which `run_s3_tests.py` adapts Ceph's s3-tests. It runs in the suite's own environment."""

from typing import Any

import pytest
from botocore.client import BaseClient

NOT_RUN = ("bucket_logging", "lifecycle_expiration", "lifecycle_transition", "cloud_transition", "cloud_restore")
"""Tests of Ceph's bucket logging, and tests that need a server whose days last ten seconds."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if any(map(item.get_closest_marker, NOT_RUN)):
            item.add_marker(pytest.mark.skip)


@pytest.fixture(autouse=True)
def open_buckets(monkeypatch: pytest.MonkeyPatch) -> None:
    """Allow ACLs and public access in each new bucket. The suite expects both, but Amazon S3's defaults refuse them."""
    call = BaseClient._make_api_call

    def call_and_open(client: BaseClient, operation: str, given: dict[str, Any]) -> Any:
        if operation != "CreateBucket" or given.get("ObjectOwnership") == "BucketOwnerEnforced":
            return call(client, operation, given)
        grants = {name: value for name, value in given.items() if name == "ACL" or name.startswith("Grant")}
        answer = call(client, operation, {name: given[name] for name in given.keys() - grants.keys()})
        bucket = {"Bucket": given["Bucket"]}
        call(client, "DeletePublicAccessBlock", bucket)
        if "ObjectOwnership" not in given:
            call(client, "DeleteBucketOwnershipControls", bucket)
        if grants:
            call(client, "PutBucketAcl", bucket | grants)
        return answer

    monkeypatch.setattr(BaseClient, "_make_api_call", call_and_open)

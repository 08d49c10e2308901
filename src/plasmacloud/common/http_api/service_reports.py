"""The answers of the routes that list and describe S3 and FlareDB, which the commands share.

No key is required, because a server of the previous release may lack some. Each ``status`` is the document that
``-o json`` prints unchanged. The routes declare plain mappings, because their released OpenAPI schemas must not change.
"""

from typing import Any, TypedDict


class ObjectsReport(TypedDict, total=False):
    """The object store's health, with the lines and the table of disks that present it."""

    status: dict[str, Any]
    summary: list[str]
    rows: list[list[str]]
    replication: list[str]


class MetricsReport(TypedDict, total=False):
    """FlareDB's health, with a table of its regions and each tenant's number of active series."""

    status: dict[str, Any]
    rows: list[list[str]]
    active_series: dict[str, int]


class BucketRow(TypedDict, total=False):
    """A bucket and its usage. ``behind`` counts the objects that its second site has yet to receive."""

    name: str
    owner: str
    project: str
    quota_bytes: int
    quota_objects: int
    versions: int
    size_bytes: int
    metadata_bytes: int
    second_site: str | None
    behind: int | None


class AccessKeyRow(TypedDict, total=False):
    """An access key without its secret. With ``iam``, its user's roles apply."""

    user: str
    access_key: str
    policies: list[str]
    iam: bool
    services: list[str]


class RefusedObject(TypedDict, total=False):
    """An object that the second site has not accepted."""

    key: str
    code: str
    message: str
    since_ms: int
    retried: bool


class ReceivedChanges(TypedDict, total=False):
    """How current a destination bucket is, according to its source."""

    complete_ms: int
    refused: int
    summary: str


class ReplicationRow(TypedDict, total=False):
    """A bucket's replication to or from a second site."""

    bucket: str
    role: str
    destination: str | None
    pending: int
    refused: int
    behind_ms: int
    lag_s: float
    scanning: bool
    blocked: bool
    problem: str
    unchecked: str
    refusals: list[RefusedObject]
    received: ReceivedChanges | None

"""Queues bucket notifications in the transaction of the change that they report, so that none is lost or invented."""

import os
from typing import NamedTuple
from urllib.parse import quote_plus

import msgspec

from plasmacloud.client import put
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.metadata.object_change import ObjectChange
from plasmacloud.lightningstor.records import Version, now_ms
from plasmacloud.lightningstor.rules.notifications import SETTING, read_notifications
from plasmacloud.lightningstor.rules.policies import ARN
from plasmacloud.lightningstor.rules.values import iso_time


class Origin(NamedTuple):
    """Who caused an event. All fields are empty for lifecycle rules."""

    user: str = ""
    address: str = ""
    request_id: str = ""
    region: str = ""


def queue_key(webhook: str) -> bytes:
    """Return the prefix of a webhook's undelivered events, which sort in the order of their changes."""
    return records.EVENTS + f"{webhook}/".encode()


def emit(change: ObjectChange, name: str, version: Version, origin: Origin) -> None:
    """Queue an event such as ``ObjectCreated:Put`` for each webhook that wants it, in the format of S3 and MinIO."""
    bucket, event, sequencer = change.bucket, f"s3:{name}", f"{change.stamp:016X}"
    if SETTING not in bucket.settings:
        return
    rules = {
        rule.webhook: rule for rule in read_notifications(bucket.settings[SETTING]) if rule.covers(event, change.key)
    }
    subject: dict[str, object] = {"key": quote_plus(change.key, safe="/"), "sequencer": sequencer}
    if bucket.versioning:
        subject["versionId"] = version.id
    if name.startswith("ObjectCreated"):
        subject |= {"size": version.size, "eTag": version.etag, "contentType": version.headers.get("content-type", "")}
    for webhook, rule in rules.items():
        record = {
            "eventVersion": "2.1",
            "eventSource": "aws:s3",
            "awsRegion": origin.region,
            "eventTime": iso_time(now_ms()),
            "eventName": event,
            "userIdentity": {"principalId": origin.user},
            "requestParameters": {"sourceIPAddress": origin.address},
            "responseElements": {"x-amz-request-id": origin.request_id},
            "s3": {
                "s3SchemaVersion": "1.0",
                "configurationId": rule.id,
                "bucket": {
                    "name": bucket.name,
                    "ownerIdentity": {"principalId": bucket.owner},
                    "arn": ARN + bucket.name,
                },
                "object": subject,
            },
        }
        message = {"EventName": event, "Key": f"{bucket.name}/{change.key}", "Records": [record]}
        key = queue_key(webhook) + f"{sequencer}{os.urandom(6).hex()}".encode()
        change.ops.append(put(key, msgspec.json.encode(message)))

"""A bucket's notification configuration: which events go to which of the operator's webhooks."""

import functools
import re
from typing import Final, NamedTuple
from xml.etree.ElementTree import Element

from plasmacloud.lightningstor.errors import S3Error, not_implemented
from plasmacloud.lightningstor.rules.values import is_like, malformed, read_xml

SETTING: Final = "notification"
EVENTS: Final = (
    *(f"s3:ObjectCreated:{how}" for how in ("Put", "Post", "Copy", "CompleteMultipartUpload")),
    *(f"s3:ObjectRemoved:{how}" for how in ("Delete", "DeleteMarkerCreated")),
    *(f"s3:LifecycleExpiration:{how}" for how in ("Delete", "DeleteMarkerCreated")),
    *(f"s3:ObjectTagging:{how}" for how in ("Put", "Delete")),
)
_ARN: Final = re.compile(r"arn:\w+:(?:sqs|sns):[\w-]*:([\w.-]+):webhook", re.ASCII)
_MOST_WEBHOOKS: Final = 5


class NotificationRule(NamedTuple):
    """One queue or topic configuration, with its event patterns expanded."""

    id: str
    webhook: str
    events: frozenset[str]
    prefix: str
    suffix: str

    def covers(self, event: str, key: str) -> bool:
        return event in self.events and key.startswith(self.prefix) and key.endswith(self.suffix)


def arn_of(webhook: str) -> str:
    """Return a webhook's ARN, in the form that MinIO uses."""
    return f"arn:minio:sqs::{webhook}:webhook"


@functools.lru_cache(maxsize=256)
def read_notifications(text: str) -> list[NotificationRule]:
    """Parse and validate a notification configuration."""
    rules = [
        _rule(element) for element in read_xml(text, "NotificationConfiguration", "BucketNotificationConfiguration")
    ]
    if len({rule.webhook for rule in rules}) > _MOST_WEBHOOKS:
        raise S3Error("InvalidArgument", f"a bucket may notify at most {_MOST_WEBHOOKS} webhooks")
    return rules


def _rule(element: Element) -> NotificationRule:
    if element.tag not in ("QueueConfiguration", "TopicConfiguration"):
        raise not_implemented(f"{element.tag}; use a QueueConfiguration with the ARN of a webhook")
    if (arn := _ARN.fullmatch(element.findtext(element.tag.removesuffix("Configuration"), "").strip())) is None:
        raise S3Error("InvalidArgument", f"the destination must be {arn_of('NAME')}; see plasma s3 webhook list")
    events = set[str]()
    for pattern in ((each.text or "").strip() for each in element.findall("Event")):
        if not (matching := {event for event in EVENTS if is_like(event, pattern)}):
            raise not_implemented(f"the event {pattern}")
        events |= matching
    pairs = [(each.findtext("Name", "").lower(), each.findtext("Value", "")) for each in element.iter("FilterRule")]
    filters = dict(pairs)
    if not events or len(filters) < len(pairs) or filters.keys() - {"prefix", "suffix"}:
        raise malformed("a configuration needs an Event, and may filter by one prefix and one suffix")
    name = element.findtext("Id", "")[:255]
    return NotificationRule(name, arn[1], frozenset(events), filters.get("prefix", ""), filters.get("suffix", ""))

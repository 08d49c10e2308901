"""Lifecycle rules for versions and incomplete uploads. As in S3, expiry is rounded up to midnight UTC."""

import functools
from typing import NamedTuple
from xml.etree.ElementTree import Element

from plasmacloud.lightningstor.errors import S3Error, not_implemented
from plasmacloud.lightningstor.records import Bucket, Version
from plasmacloud.lightningstor.rules.values import DAY_MS, integer, malformed, read_time, read_xml, tags_in

_FILTERS = {"Filter", "And", "Prefix", "Tag", "Key", "Value", "ObjectSizeGreaterThan", "ObjectSizeLessThan"}
_KNOWN = {
    *_FILTERS,
    *("Rule", "ID", "Status", "Expiration", "Days", "Date", "ExpiredObjectDeleteMarker"),
    *("NoncurrentVersionExpiration", "NoncurrentDays", "NewerNoncurrentVersions"),
    *("AbortIncompleteMultipartUpload", "DaysAfterInitiation"),
}
_CHILDREN = {
    "Expiration": {"Days", "Date", "ExpiredObjectDeleteMarker"},
    "NoncurrentVersionExpiration": {"NoncurrentDays", "NewerNoncurrentVersions"},
    "AbortIncompleteMultipartUpload": {"DaysAfterInitiation"},
}


class ExpiryRule(NamedTuple):
    """One lifecycle rule. A value of 0 means that the rule does not set that action."""

    id: str
    prefix: str
    tags: dict[str, str]
    sizes: range
    days: int
    date_ms: int
    lone_markers: bool
    older_days: int
    older_kept: int
    upload_days: int

    @property
    def expires_older(self) -> bool:
        """Whether noncurrent versions expire. As in MinIO, a number to keep works without days."""
        return bool(self.older_days or self.older_kept)

    def covers(self, key: str, version: Version) -> bool:
        """Return whether the rule's filter matches the version."""
        return key.startswith(self.prefix) and version.size in self.sizes and self.tags.items() <= version.tags.items()


def due_ms(since_ms: int, days: int) -> int:
    """Return the first midnight UTC that is at least ``days`` days after ``since_ms``."""
    return (-(-since_ms // DAY_MS) + days) * DAY_MS


def rules_of(bucket: Bucket) -> list[ExpiryRule]:
    return read_lifecycle(bucket.settings["lifecycle"]) if "lifecycle" in bucket.settings else []


def expiry(bucket: Bucket, key: str, head: Version) -> tuple[int, str] | None:
    """Return when the current version expires and by which rule ID, or None if it does not."""
    if "lifecycle" not in bucket.settings:
        return None
    rules = [rule for rule in rules_of(bucket) if (rule.days or rule.date_ms) and rule.covers(key, head)]
    return min(((rule.date_ms or due_ms(head.modified_ms, rule.days), rule.id) for rule in rules), default=None)


@functools.lru_cache(maxsize=256)
def read_lifecycle(text: str) -> list[ExpiryRule]:
    """Parse and validate a lifecycle configuration, and return its enabled rules."""
    elements = read_xml(text, "LifecycleConfiguration").findall("Rule")
    rules = [_rule(element) for element in elements]
    names = [rule.id for rule in rules if rule.id]
    if not rules or any(element.findtext("Status") not in ("Enabled", "Disabled") for element in elements):
        raise malformed("at least one Rule is required, each with Status Enabled or Disabled")
    if len(set(names)) < len(names) or any(len(name) > 255 for name in names):
        raise S3Error("InvalidArgument", "rule IDs must be unique and at most 255 characters long")
    return [rule for rule, element in zip(rules, elements, strict=True) if element.findtext("Status") == "Enabled"]


def check_lifecycle(text: str) -> None:
    """Validate a new configuration, and refuse anything in it that would have no effect."""
    read_lifecycle(text)
    for element in read_xml(text, "LifecycleConfiguration").findall("Rule"):
        rule, actions = _rule(element), {each for names in _CHILDREN.values() for each in names}
        placed = [child.tag for parent in element for child in parent if child.tag in _CHILDREN.get(parent.tag, ())]
        if len(set(placed)) != sum(each.tag in actions for each in element.iter()):
            raise malformed("a lifecycle action is repeated or in the wrong element")
        if not placed or (element.find("NoncurrentVersionExpiration/*") is not None and not rule.expires_older):
            raise S3Error("InvalidRequest", "a rule needs an action with days, a date or a number of versions to keep")
        if rule.days and rule.date_ms:
            raise malformed("Expiration may have Days or Date, not both")
        if rule.upload_days and (rule.tags or rule.sizes != range(2**62)):
            raise S3Error("InvalidRequest", "AbortIncompleteMultipartUpload cannot be filtered by tags or sizes")


def _rule(element: Element) -> ExpiryRule:
    def number(path: str, least: int = 1, most: int = 1_000_000, missing: int = 0) -> int:
        text = element.findtext(path)
        return missing if text is None else integer(text, path.removeprefix(".//"), least, most)

    if unknown := {each.tag for each in element.iter()} - _KNOWN:  # ignoring a filter would delete too much
        raise not_implemented(f"{' and '.join(sorted(unknown))} in lifecycle rules")
    prefixes = {each.text for each in element.iter("Prefix") if each.text}
    date = element.findtext("Expiration/Date")
    date_ms = 0 if date is None else read_time(date, "Date")
    if date_ms % DAY_MS or len(prefixes) > 1:
        raise S3Error("InvalidArgument", "a rule may have only one Prefix, and its Date must be midnight UTC")
    larger = number(".//ObjectSizeGreaterThan", 0, 2**62, missing=-1)
    return ExpiryRule(
        id=element.findtext("ID", ""),
        prefix="".join(prefixes),
        tags=tags_in(element),
        sizes=range(larger + 1, number(".//ObjectSizeLessThan", 1, 2**62, missing=2**62)),
        days=number("Expiration/Days"),
        date_ms=date_ms,
        lone_markers=element.findtext("Expiration/ExpiredObjectDeleteMarker") == "true",
        older_days=number("NoncurrentVersionExpiration/NoncurrentDays"),
        older_kept=number("NoncurrentVersionExpiration/NewerNoncurrentVersions", 0),
        upload_days=number("AbortIncompleteMultipartUpload/DaysAfterInitiation"),
    )

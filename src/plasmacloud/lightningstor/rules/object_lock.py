"""A bucket's object lock configuration and default retention."""

import functools
from typing import Final

from plasmacloud.common.s3_protocol.documents import document, fields
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.records import Bucket
from plasmacloud.lightningstor.rules.values import DAY_MS, integer, malformed, read_xml

MODES: Final = ("GOVERNANCE", "COMPLIANCE")
SETTING: Final = "object-lock"
WITHOUT_DEFAULT: Final = document("ObjectLockConfiguration", fields(ObjectLockEnabled="Enabled")).decode()


@functools.lru_cache(maxsize=256)
def read_default_retention(text: str) -> tuple[str, int]:
    """Return the default retention's mode and period in milliseconds, or ("", 0) if there is none."""
    root = read_xml(text, "ObjectLockConfiguration")
    if root.findtext("ObjectLockEnabled") != "Enabled":
        raise malformed("ObjectLockEnabled must be Enabled")
    default = root.find("Rule/DefaultRetention")
    if default is None:
        return "", 0
    mode, days, years = default.findtext("Mode", ""), default.findtext("Days"), default.findtext("Years")
    if mode not in MODES or (days is None) == (years is None):
        raise malformed("DefaultRetention needs a Mode, and either Days or Years")
    unit = 365 if days is None else 1
    return mode, integer(days or years or "", "the period", 1, 36_500 // unit, "InvalidRetentionPeriod") * unit * DAY_MS


def compliance_ms(bucket: Bucket) -> int:
    """Return the longest compliance retention that the bucket's default endorses, with a day for clients that round."""
    mode, period_ms = read_default_retention(bucket.settings.get(SETTING, WITHOUT_DEFAULT))
    return period_ms + DAY_MS if mode == "COMPLIANCE" else 0


def require_lock(bucket: Bucket) -> None:
    """Raise `S3Error` unless the bucket has object lock enabled."""
    if SETTING not in bucket.settings:
        raise S3Error("InvalidRequest", "Bucket is missing Object Lock Configuration")  # clients look for these words

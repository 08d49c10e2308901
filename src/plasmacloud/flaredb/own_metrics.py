"""What keeps a cluster's own metrics apart from those of other clusters.

The scraper writes each sample twice, unless it names another project. Dashboards, rollups and backups use the copy in
the tenant ``default``. The platform's alerts read the copy in `HEALTH_TENANT`, to which no client can write, so that no
sender can silence or duplicate them. What another site records about itself is also left out when that site forwards
into ``default``.
"""

import contextlib
from collections.abc import Collection
from typing import Final

import numpy as np

from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.labels import LabelMatcher, label_value
from plasmacloud.flaredb.records import DEFAULT_TENANT, HEALTH_TENANT, Tenant
from plasmacloud.flaredb.storage.key_index import PackedKeys
from plasmacloud.flaredb.storage.samples import PackedBatch, SampleBatch

JOB: Final = "plasma"
NOT_OF_A_PLATFORM: Final = (LabelMatcher("job", "!=", JOB), LabelMatcher("alertname", "!~", "Plasma.*"))
_RETENTION_MS: Final = 86_400_000


def health_tenant(copies: int) -> Tenant:
    return Tenant(name=HEALTH_TENANT, copies=copies, retention_ms=_RETENTION_MS, last_wins=True)


def names_other_project(key: bytes) -> bool:
    """Return whether a series must stay out of the tenant ``default``, which the project of that name can read."""
    return b"@" in key or label_value(key, "tenant") not in (b"", DEFAULT_TENANT.encode())


def without_platform(batch: SampleBatch | PackedBatch, alerts: Collection[bytes]) -> PackedBatch:
    """Return a batch without the samples that a platform has scraped, and without the series of its ``alerts``."""
    keys, kept = PackedKeys.of(batch.keys), np.ones(len(batch.keys), bool)
    for at in range(len(keys) if JOB.encode() in keys.text.tobytes().lower() else 0):
        with contextlib.suppress(BadData):  # The writer reports invalid labels.
            key = keys[at]
            kept[at] = label_value(key, "job") != JOB.encode() and label_value(key, "alertname") not in alerts
    return PackedBatch(keys, batch.run.take(kept[batch.run.ids]))

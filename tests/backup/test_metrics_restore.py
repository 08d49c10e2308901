"""Samples that have expired since their backup do not block its restore."""

import time

import numpy as np
import pytest

from plasmacloud.backup.services.election_and_metrics import unexpired
from plasmacloud.flaredb.storage.samples import SampleBatch, SampleRun

DAY_MS = 86_400_000


@pytest.mark.parametrize(("days", "expected"), [(0, [[3, 5]]), (4, [[3]]), (1, [])])
def test_only_samples_within_the_retention_are_sent(days, expected):
    ages = np.array([3, 5])
    batch = SampleBatch([b"series"], SampleRun(np.zeros(2, int), time.time_ns() // 10**6 - ages * DAY_MS, ages, ()))
    assert [each.run.values.tolist() for each in unexpired(iter([batch]), days * DAY_MS)] == expected

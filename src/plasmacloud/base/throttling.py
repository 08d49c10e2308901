"""Limits how often progress is reported."""

import time
from collections.abc import Callable
from typing import ParamSpec

P = ParamSpec("P")


def throttled(report: Callable[P, object], every_s: float = 5.0) -> Callable[P, None]:
    """Return a function that passes on at most one call in ``every_s``, and none in the first such interval."""
    reported_s = time.monotonic()

    def report_if_due(*args: P.args, **kwargs: P.kwargs) -> None:
        nonlocal reported_s
        if time.monotonic() - reported_s >= every_s:
            reported_s = time.monotonic()
            report(*args, **kwargs)

    return report_if_due

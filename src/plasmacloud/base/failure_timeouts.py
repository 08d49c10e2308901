"""The lower limit for the leases and timeouts after which a role counts as failed.

`plasma server` passes the setting ``min-failure-timeout`` to its roles in their environment, which their workers
inherit. It is not kept in the store, because it must also apply while the store is slow. Longer timeouts delay a
failover, but safety never depends on them, so machines may differ.
"""

import math
import os
from typing import Final, TypeVar

from plasmacloud.base.units import parse_duration

VARIABLE: Final = "PLASMA_MIN_FAILURE_TIMEOUT"

Seconds = TypeVar("Seconds", int, float)


def failure_timeout_s(default_s: Seconds) -> Seconds:
    """Return ``default_s``, or the configured minimum in whole seconds if that is longer. Raises `ConfigError`."""
    minimum = os.environ.get(VARIABLE)
    return max(default_s, math.ceil(parse_duration(minimum))) if minimum else default_s

"""The memory budget that all queries and rules of a store share, counted in samples and matrix cells.

A query reserves memory before it reads or allocates, and keeps the reservation until it ends. Small reservations come
from a common pool. A query that outgrows them, or finds the pool empty, waits for one of a few large shares, within
which the engine's slices and limits keep it. The holder of a large share never waits for memory, so nothing deadlocks.
"""

from typing import Final

from plasmacloud.base.shared_budget import SharedBudget

SMALL_SAMPLES: Final = 2_000_000


class QueryMemory:
    """There is one more large share than a `Querier` or a tenant can use, so none starves the others."""

    def __init__(self, pool_samples: int = 6 * SMALL_SAMPLES, large_shares: int = 4) -> None:
        self.pool, self.large = SharedBudget(pool_samples), SharedBudget(large_shares)

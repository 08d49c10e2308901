"""Clusters for the tests of this folder."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from growing_cluster import Growing

from support.store import SLOW_TIMERS, ChainFire


@pytest.fixture
def timers() -> tuple[str, ...]:
    """The timers of ``cluster``, unless the test is marked with `needs_stable_leader`."""
    return SLOW_TIMERS


@pytest.fixture
def cluster(tmp_path: Path, timers: tuple[str, ...]) -> Iterator[ChainFire]:
    """Three members that serve; a test may break them as it likes."""
    with ChainFire(tmp_path, members=3, timers=timers) as running:
        yield running


@pytest.fixture(scope="module")
def calm_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ChainFire]:
    """Three members shared by the tests of a module, which leave them running."""
    with ChainFire(tmp_path_factory.mktemp("calm"), members=3) as running:
        yield running


@pytest.fixture
def growing(tmp_path: Path) -> Iterator[Growing]:
    made = Growing(tmp_path)
    try:
        yield made
    finally:
        made.stop()

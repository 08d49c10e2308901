"""Fixtures and markers for all simulator tests."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from plasmacloud.base import logging


@pytest.fixture(autouse=True, scope="module")
def quiet() -> Iterator[None]:
    """What members log would fill the report of a failure; the trace has it."""
    before = logging._log.least, logging._log.take
    logging.silence_logging()
    yield
    logging._log.least, logging._log.take = before


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark these tests as slow, because they run whole clusters, mostly for many seeds."""
    for item in items:
        if item.path.is_relative_to(Path(__file__).parent):
            item.add_marker("slow")

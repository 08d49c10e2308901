"""Lets a service do without a record that its store user may not use."""

import contextlib
from collections.abc import Iterator

from plasmacloud.client import RequestRefused, StatusCode


@contextlib.contextmanager
def unless_denied() -> Iterator[None]:
    """Skip the rest of the block if the store user lacks a permission."""
    try:
        yield
    except RequestRefused as error:
        if error.code != StatusCode.PERMISSION_DENIED:
            raise

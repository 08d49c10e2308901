"""Cooperative slicing of long operations, so that other work can run in between.

A generator does one piece of work, yields its cost, and finally returns its result. The unit of cost is one key read or
changed, a few microseconds. The caller decides when a slice is full. That depends only on the requests and the state,
so a simulation slices at the same points every time.
"""

from collections.abc import Generator
from typing import TypeVar

T = TypeVar("T")

Work = Generator[int, None, T]

SLICE_KEYS = 1000
"""The cost of one slice: a few milliseconds."""
CHUNK_KEYS = 128
"""The approximate maximum cost between two yields."""
CHUNK_RECORDS = 16
"""The maximum number of records read between two yields; each may be a megabyte."""


def finish(work: Work[T]) -> T:
    """Run sliced work to completion and return its result."""
    try:
        while True:
            next(work)
    except StopIteration as done:
        result: T = done.value
        return result

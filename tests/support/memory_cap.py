"""A temporary limit on the memory of a running process."""

import contextlib
import resource

import psutil


@contextlib.contextmanager
def memory_cap(spare_bytes, pid=None):
    """Make the allocations of a process, by default this one, fail once it has grown by ``spare_bytes``."""
    process = psutil.Process(pid)
    before = process.rlimit(resource.RLIMIT_DATA)
    process.rlimit(resource.RLIMIT_DATA, (process.memory_info().data + spare_bytes, before[1]))
    try:
        yield
    finally:
        process.rlimit(resource.RLIMIT_DATA, before)

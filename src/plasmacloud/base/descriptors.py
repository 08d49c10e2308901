"""The limit on this process's open files and connections.

If clients used up a member's file descriptors, it could not write its log or reach its peers. So the limit is raised to
the maximum, and clients get what remains after a reserve.
"""

import resource

_RESERVE = 256
"""Descriptors reserved for the log, the state, peers, snapshots, and connections that are being refused."""


def raise_descriptor_limit() -> int:
    """Raise the limit of open files to the hard limit (``man 2 getrlimit``); returns what it is now."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        except (OSError, ValueError):  # a hard limit above what the kernel grants
            return soft
    return hard


def connections_within(descriptors: int, wanted: int) -> int:
    """Return how many client connections, at most ``wanted``, fit within a limit of ``descriptors``."""
    return max(1, min(wanted, descriptors - min(_RESERVE, descriptors // 2)))

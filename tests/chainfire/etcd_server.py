"""A real etcd as the oracle of the differential tests: one member on loopback, in a temporary directory."""

import contextlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from differential import GrpcExecutor

from support.store import Etcd


@contextmanager
def running_etcd(directory: Path, *extra: str) -> Iterator[GrpcExecutor]:
    """A single etcd member that has elected itself."""
    with Etcd(directory / "etcd", flags=extra) as etcd, contextlib.closing(GrpcExecutor(etcd.address)) as executor:
        yield executor

"""Finds the problems of the storage systems, such as Ceph, that are behind pools."""

from collections.abc import Iterator
from typing import NamedTuple

from plasmacloud.operations.health.snapshot import Snapshot


class BackendProblem(NamedTuple):
    """The sentence is ``subject`` followed by ``says``. ``down`` means that no host can use the pool."""

    pool: str
    subject: str
    says: str
    why: str
    down: bool = False

    @property
    def sentence(self) -> str:
        return f"{self.subject} {self.says}"


def backend_problems(snapshot: Snapshot) -> Iterator[BackendProblem]:
    for name, pool in snapshot.inventory.pools.items():
        servers = [server for server in snapshot.disks.active(name).values() if server.backend]
        if servers and pool.problem:
            yield BackendProblem(
                name, servers[0].backend, f"is unavailable for the pool {name}", pool.problem, down=True
            )
        elif servers:
            for server in (server for server in servers if server.problem):
                yield BackendProblem(
                    name, server.host, f"cannot use {server.backend} for the pool {name}", server.problem
                )
            if pool.warning:
                yield BackendProblem(name, servers[0].backend, f"is not healthy for the pool {name}", pool.warning)

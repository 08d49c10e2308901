"""A host with a pool and a store; real processes, gone when the tests are."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from host_rig import LONG_LEASE, World, qemu_or_skip

from support.store import Etcd, Store


@contextmanager
def started(directory: Path, store: Store, lease: str) -> Iterator[World]:
    qemu = qemu_or_skip()
    with store.client() as client:
        world = World(directory, store, client, qemu, lease)
        try:
            world.start()
            yield world
        finally:
            world.stop()
            if world.host.log.exists():
                print(world.host.log.read_text())  # shown when the test fails


@pytest.fixture
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    """One member of etcd, unless the test asks for another kind, or for more: ``(ChainFire, 3)``."""
    kind, members = getattr(request, "param", (Etcd, 1))
    with kind(tmp_path, members=members) as store:
        yield store


@pytest.fixture
def lease() -> str:
    return LONG_LEASE


@pytest.fixture
def world(tmp_path: Path, store: Store, lease: str) -> Iterator[World]:
    """Started; the VM is not launched yet."""
    with started(tmp_path, store, lease) as world:
        yield world


@pytest.fixture(scope="module")
def shared_world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    """For all tests of a module that leave the host alive. Each of them launches its own generation."""
    directory = tmp_path_factory.mktemp("shared")
    with Etcd(directory) as store, started(directory, store, LONG_LEASE) as world:
        yield world

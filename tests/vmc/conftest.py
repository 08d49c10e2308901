"""A whole VM plane on a real store, where hosts and the pool are scripted; and the command line to point at it."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest
from running_plane import Plasma, RunningPlane

from plasmacloud.base.logging import kept_events
from support.cli import Cli
from support.store import ChainFire, Etcd, Store


@pytest.fixture(scope="module")
def vm_store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with ChainFire(tmp_path_factory.mktemp("store")) as store:
        yield store


@pytest.fixture(params=[Etcd, ChainFire], ids=["etcd", "chainfire"])
def any_store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    """A test runs with each of them."""
    with request.param(tmp_path, 3) as store:
        yield store


@contextlib.contextmanager
def _plane(store: Store, *, alike: bool) -> Iterator[RunningPlane]:
    running = RunningPlane(store.endpoints, alike=alike)
    with kept_events():  # a command's output is read in this process, too
        running.start()
        try:
            yield running
        finally:
            running.stop()


@pytest.fixture
def plane(vm_store: Store) -> Iterator[RunningPlane]:
    """Three hosts, a pool, and two controllers of which one leads."""
    with _plane(vm_store, alike=False) as running:
        yield running


@pytest.fixture
def alike_plane(vm_store: Store) -> Iterator[RunningPlane]:
    """The same, with hosts between which VMs move while they run."""
    with _plane(vm_store, alike=True) as running:
        yield running


@pytest.fixture
def plasma(vm_store: Store, monkeypatch: pytest.MonkeyPatch) -> Plasma:
    """Run a command line against the store."""
    for name in ("PLASMA_CONFIG", "PLASMA_OUTPUT", "NO_COLOR"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("PLASMA_ENDPOINTS", vm_store.address)
    return Cli(env={"PLASMA_TIMEOUT": "60s"})

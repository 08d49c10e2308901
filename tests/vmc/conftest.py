"""A whole VM plane on a real store, where hosts and the pool are scripted; and the command line to point at it."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest
from running_plane import Plasma, RunningPlane
from scripted_plane import LEASE_S

from plasmacloud.base.logging import kept_events
from support.cli import Cli
from support.store import ChainFire, Etcd, Store


@pytest.fixture(scope="module")
def vm_store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with ChainFire(tmp_path_factory.mktemp("store")) as store:
        yield store


@pytest.fixture(params=[Etcd, ChainFire], ids=["etcd", "chainfire"])
def any_store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    """Run the test on both kinds of store."""
    with request.param(tmp_path) as store:
        yield store


@contextlib.contextmanager
def _plane(store: Store, *, alike: bool, lease_s: int = LEASE_S) -> Iterator[RunningPlane]:
    running = RunningPlane(store.endpoints, alike=alike, lease_s=lease_s)
    with kept_events():  # a command's output is read in this process, too
        running.start()
        try:
            yield running
        finally:
            running.stop()


@pytest.fixture
def lease_s() -> int:
    """The lease of the hosts in `plane`. Tests of its renewal or expiry override it with ``parametrize``."""
    return LEASE_S


@pytest.fixture
def plane(vm_store: Store, lease_s: int) -> Iterator[RunningPlane]:
    """Three hosts, a pool, and two controllers of which one leads."""
    with _plane(vm_store, alike=False, lease_s=lease_s) as running:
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

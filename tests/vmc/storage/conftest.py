"""The store and the timeouts of the servers."""

from collections.abc import Iterator

import pytest

from plasmacloud.base import failure_timeouts
from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.qemu_programs import find_qemu
from support.store import Etcd
from support.wait import DEADLINE_S


@pytest.fixture(autouse=True)
def _patient_handshakes(monkeypatch):
    """A stall of this process must not fail a connection between two of its threads."""
    monkeypatch.setattr("plasmacloud.vmc.storage.builtin.engine.link._HANDSHAKE_S", DEADLINE_S)


@pytest.fixture
def long_leases(monkeypatch):
    """Keep servers registered through a stall, in tests that never wait for a lease to expire."""
    monkeypatch.setenv(failure_timeouts.VARIABLE, "30s")


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    try:
        find_qemu()
    except ConfigError as error:
        pytest.skip(str(error))
    with Etcd(tmp_path_factory.mktemp("store")) as server:
        yield server.endpoints[0]

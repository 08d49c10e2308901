"""The store of the servers."""

from collections.abc import Iterator

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.qemu_programs import find_qemu
from support.store import Etcd


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    try:
        find_qemu()
    except ConfigError as error:
        pytest.skip(str(error))
    with Etcd(tmp_path_factory.mktemp("store")) as server:
        yield server.endpoints[0]

"""The store of the servers."""

from collections.abc import Iterator

import pytest
from etcd_process import Etcd

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.qemu_programs import find_qemu


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    try:
        find_qemu()
    except ConfigError as error:
        pytest.skip(str(error))
    server = Etcd(tmp_path_factory.mktemp("store"))
    try:
        server.start()
        yield server.endpoints[0]
    finally:
        server.stop()

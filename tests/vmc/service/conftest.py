"""One API server for each test module."""

from collections.abc import Iterator

import pytest
from curl_api import Api

from support.store import Store


@pytest.fixture(scope="module")
def api(vm_store: Store, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    api = Api(vm_store, tmp_path_factory.mktemp("api"))
    try:
        api.start()
        yield api
    finally:
        api.process.stop()

"""Endpoints in a file: read again when it has been replaced."""

import random
from pathlib import Path

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.client import Client
from plasmacloud.client.endpoint_file import EndpointFile, FileEndpointPool
from plasmacloud.client.endpoints import parse_endpoint


def names(pool: FileEndpointPool, now: float) -> set[str]:
    return {str(endpoint) for endpoint in pool.order(now)}


def test_the_pool_reloads_its_file_and_keeps_the_state_of_unchanged_endpoints(tmp_path: Path) -> None:
    path = tmp_path / "endpoints"
    path.write_text("10.0.0.1:2379\n")
    file = EndpointFile(path, parse_endpoint)
    pool = FileEndpointPool(file.read(), random.Random(1), backoff_first=100.0, backoff_max=100.0, file=file)
    assert names(pool, 0.0) == {"10.0.0.1:2379"}
    pool.record_failure(parse_endpoint("10.0.0.1:2379"), 0.0, "unreachable")

    (tmp_path / "new").write_text("10.0.0.1:2379\n10.0.0.2:2379\n")
    (tmp_path / "new").rename(path)
    assert names(pool, 0.5) == {"10.0.0.1:2379"}  # it does not look for each request
    assert names(pool, 1.0) == {"10.0.0.2:2379"}
    assert len(pool) == 2

    for unusable in ("", "10.0.0.3:none"):
        path.write_text(unusable)
        assert names(pool, 3.0 + len(unusable)) == {"10.0.0.2:2379"}
    path.write_text("10.0.0.3\n")
    assert names(pool, 50.0) == {"10.0.0.3:2379"}
    pool.record_success(parse_endpoint("10.0.0.1:2379"))  # an answer that was still under way
    assert names(pool, 51.0) == {"10.0.0.3:2379"}


def test_a_client_takes_the_name_of_a_file_in_place_of_endpoints(tmp_path: Path) -> None:
    path = tmp_path / "endpoints"
    with pytest.raises(ConfigError, match="cannot read the endpoints"):
        Client(f"@{path}")
    path.write_text("10.0.0.1\n10.0.0.2:12379\n")
    assert Client([f"@{path}"]).endpoints == ("10.0.0.1:2379", "10.0.0.2:12379")
    with pytest.raises(ConfigError, match="cannot be combined"):
        Client(f"@{path},10.0.0.3")

"""Addresses, and the order in which endpoints are asked."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plasmacloud.base.errors import ConfigError
from plasmacloud.client.endpoints import Endpoint, EndpointPool, parse_endpoint

A, B, C = (Endpoint(name, 2379) for name in "abc")


def pool(*endpoints: Endpoint, seed: int = 0) -> EndpointPool:
    return EndpointPool(endpoints or (A, B, C), random.Random(seed), backoff_first=1.0, backoff_max=8.0)


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("127.0.0.1:2379", "127.0.0.1", 2379),
        ("node1", "node1", 2379),
        ("http://node1:1234/", "node1", 1234),
        ("http://node1", "node1", 2379),
        (" node1:1 ", "node1", 1),
        ("[::1]:99", "::1", 99),
        ("[::1]", "::1", 2379),
    ],
)
def test_endpoint_addresses_are_parsed_and_round_trip(text: str, host: str, port: int) -> None:
    endpoint = parse_endpoint(text)
    assert (endpoint.host, endpoint.port) == (host, port)
    assert parse_endpoint(str(endpoint)) == endpoint


def test_https_or_certificates_make_an_endpoint_secure() -> None:
    assert parse_endpoint("https://a:1") == Endpoint("a", 1, secure=True)
    assert parse_endpoint("a:1", secure=True) == Endpoint("a", 1, secure=True)
    assert not parse_endpoint("http://a:1").secure
    with pytest.raises(ConfigError, match="certificates are given"):
        parse_endpoint("http://a:1", secure=True)


@pytest.mark.parametrize(
    "text",
    ["", ":2379", "a:0", "a:65536", "a:b", "a:-1", "a:²", "::1", "[::1", "[::1]x", "ftp://a", "a b:1"],
)
def test_invalid_endpoints_are_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="endpoint"):
        parse_endpoint(text)


def test_no_endpoint_is_preferred_at_first() -> None:
    firsts = {pool(seed=seed).order(0.0)[0] for seed in range(50)}
    assert firsts == {A, B, C}


def test_the_last_successful_endpoint_is_tried_first() -> None:
    p = pool()
    p.record_success(B)
    assert p.order(0.0) == [B, C, A]


def test_an_unavailable_endpoint_moves_to_the_end() -> None:
    p = pool()
    p.record_success(A)
    p.record_unavailable(A, "no leader")
    assert p.order(0.0) == [B, C, A]


def test_a_failed_endpoint_is_skipped_during_its_backoff() -> None:
    p = pool()
    p.record_success(A)
    p.record_failure(A, 10.0, "refused")
    assert p.order(10.0) == [B, C]
    assert set(p.order(11.01)) == {A, B, C}


def test_endpoint_backoff_doubles_up_to_a_limit_and_resets_on_success() -> None:
    p = pool(A, B)
    for longest in (1.0, 2.0, 4.0, 8.0, 8.0):
        p.record_failure(A, 0.0, "refused")
        assert A not in p.order(0.79 * longest)
        assert A in p.order(longest)
    p.record_success(A)
    p.record_failure(A, 0.0, "refused")
    assert A in p.order(1.0)


def test_if_all_endpoints_failed_the_oldest_failure_is_retried_first() -> None:
    p = pool()
    for when, endpoint in enumerate((C, A, B)):
        p.record_failure(endpoint, 0.5 * when, "refused")
    assert p.order(0.5) == [C, A, B]


events = st.lists(st.tuples(st.sampled_from(["worked", "declined", "broke"]), st.sampled_from([A, B, C])))


@given(events, st.integers(0, 5))
def test_the_endpoint_order_is_never_empty_and_has_no_duplicates(
    history: list[tuple[str, Endpoint]], seed: int
) -> None:
    p = pool(seed=seed)
    for now, (event, endpoint) in enumerate(history):
        match event:
            case "worked":
                p.record_success(endpoint)
            case "declined":
                p.record_unavailable(endpoint, "no")
            case _:
                p.record_failure(endpoint, float(now), "gone")
        order = p.order(now + 0.5)
        assert order
        assert len(set(order)) == len(order)
        if event == "worked":
            assert order[0] == endpoint

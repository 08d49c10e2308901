"""Failover of the CLI and the console between identity servers."""

import asyncio
import contextlib
import functools
import json
from unittest import mock

import pytest

from plasmacloud.base.problems import Problem
from plasmacloud.common.http_api.circuit_breaker import OPEN_S, CircuitBreaker
from plasmacloud.common.http_api.http_client import fetch, parse_url
from plasmacloud.console.server.sign_in import IdentityService
from plasmacloud.iam.client.errors import Refused
from plasmacloud.iam.client.session import ask
from support.wait import DEADLINE_S

FROZEN = None
TOKENS = (200, {"user": "ann", "access_token": "a", "refresh_token": "r", "expires_in": 600})
AWAY = (503, {"type": "urn:plasma:problem:store-unavailable", "detail": "no store", "outcome": "not-executed"})
FORBIDDEN = (403, {"type": "urn:plasma:problem:forbidden", "detail": "bob may not", "outcome": "not-executed"})
DONE = (200, {"name": "shop"})


@contextlib.asynccontextmanager
async def scripted_servers(answers):
    """Start scripted servers. Yield their addresses, and the lists of those that were asked and probed."""
    asked, probed = [], []

    async def probe(method, url, *, timeout_s, tls):
        """Only a frozen server may miss the probe's timeout, however slow this machine is."""
        probed.append(number := urls.index(f"http://{url.netloc}"))
        return await fetch(method, url, timeout_s=timeout_s if answers[number] is FROZEN else DEADLINE_S, tls=tls)

    async def answer(number, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(ConnectionError, asyncio.IncompleteReadError):
            head = await reader.readuntil(b"\r\n\r\n")
            if not head.startswith(b"GET /livez "):
                asked.append(number)
            if answers[number] is FROZEN:
                await reader.read()
                return
            status, said = answers[number]
            body = json.dumps(said)
            writer.write(f"HTTP/1.1 {status} -\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode())

    servers = [await asyncio.start_server(functools.partial(answer, at), "127.0.0.1", 0) for at in range(len(answers))]
    urls = tuple(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}" for server in servers)
    try:
        with mock.patch("plasmacloud.common.http_api.circuit_breaker.fetch", probe):
            yield urls, asked, probed
    finally:
        for server in servers:
            server.close()


def change(answers):
    """Send a change to scripted servers. Return its result and the servers that received it."""

    async def main():
        async with scripted_servers(answers) as (urls, asked, _):
            try:
                return str(await ask(urls, "", "PUT", "/v1/projects/shop", {}, timeout_s=DEADLINE_S)), asked
            except Refused as refused:
                return str(refused).partition(": ")[2], asked

    return asyncio.run(main())


async def sign_in(answers):
    async with scripted_servers(answers) as (urls, _, _):
        return await IdentityService([*map(parse_url, urls)]).log_in("ann", "correct horse")


def test_a_change_goes_to_the_next_server_if_the_first_has_lost_the_store() -> None:
    assert change([AWAY, DONE]) == ("{'name': 'shop'}", [0, 1])


def test_without_a_store_no_server_is_asked_twice() -> None:
    assert change([AWAY, AWAY]) == ("no store", [0, 1])


def test_a_forbidden_request_is_not_retried_on_another_server() -> None:
    assert change([FORBIDDEN, DONE]) == ("bob may not", [0])


def test_no_change_is_sent_to_a_frozen_server() -> None:
    assert change([FROZEN, DONE]) == ("{'name': 'shop'}", [1])


@pytest.mark.parametrize("first", [FROZEN, AWAY], ids=["frozen", "without-store"])
def test_the_console_signs_in_at_another_server(first) -> None:
    assert asyncio.run(sign_in([first, TOKENS])).access_token == "a"


def test_the_console_does_not_report_a_store_outage_as_a_wrong_password() -> None:
    with pytest.raises(Problem, match="no identity server answers"):
        asyncio.run(sign_in([AWAY]))


def test_an_unresponsive_server_is_tried_last_until_it_recovers() -> None:
    async def main():
        answers, now_s = [FROZEN, DONE], 0.0
        async with scripted_servers(answers) as (urls, _, probed):
            first, second = map(parse_url, urls)
            breaker = CircuitBreaker([first, second], now=lambda: now_s)
            assert await breaker.in_order() == await breaker.in_order() == [second, first]
            assert probed.count(0) == 1
            answers[0], now_s = DONE, 2 * OPEN_S
            assert await breaker.in_order() == [first, second]

    asyncio.run(main())

"""Which requests the command line sends to a second API server, against scripted servers."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from functools import partialmethod
from pathlib import Path

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from plasmacloud.cli.common.cloud.api_connection import ApiConnection, ApiRefused
from plasmacloud.cli.common.cloud.api_target import ApiTarget
from plasmacloud.client.errors import OutcomeUnknown, Unavailable
from plasmacloud.common.http_api.circuit_breaker import CircuitBreaker
from plasmacloud.common.http_api.http_session import open_session
from plasmacloud.iam.client.credentials import Credentials, read_credentials, write_credentials


@contextlib.asynccontextmanager
async def _server(behaviour: str, got: list[str], answer: object = None) -> AsyncIterator[str]:
    """Serve ``answer``, or die during a request, or refuse it with the problem type ``behaviour``."""

    async def handle(request: web.BaseRequest) -> web.Response:
        if request.path == "/livez":
            return web.Response()
        got.append(behaviour)
        if behaviour == "dies":
            assert request.transport is not None
            request.transport.abort()
        if behaviour in ("works", "dies"):
            return web.json_response(answer)
        outcome = "unknown" if behaviour == "outcome-unknown" else "not-executed"
        return web.json_response(
            {"type": f"urn:plasma:problem:{behaviour}", "detail": "no", "outcome": outcome}, status=503
        )

    async with RawTestServer(handle, host="127.0.0.1") as server:
        yield f"http://127.0.0.1:{server.port}"


@pytest.mark.parametrize(
    ("first", "repeatable", "error", "reached"),
    [
        ("dies", True, None, ["dies", "works", "works"]),
        ("dies", False, OutcomeUnknown, ["dies"]),
        ("outcome-unknown", False, OutcomeUnknown, ["outcome-unknown"]),
        ("store-unavailable", False, None, ["store-unavailable", "works", "works"]),
        ("forbidden", True, ApiRefused, ["forbidden"]),
    ],
)
def test_a_request_is_repeated_only_if_that_is_safe(
    monkeypatch: pytest.MonkeyPatch, first: str, repeatable: bool, error: type[Exception] | None, reached: list[str]
) -> None:
    got: list[str] = []

    # On a loaded machine, the second server could win the health check.
    monkeypatch.setattr(CircuitBreaker, "first_alive", partialmethod(CircuitBreaker.first_alive, stagger_s=600))

    async def main() -> None:
        async with _server(first, got) as one, _server("works", got) as two, open_session() as session:
            api = ApiConnection(ApiTarget((one, two), timeout_s=30), session)
            with pytest.raises(error) if error else contextlib.nullcontext():
                await api.call("POST", "/v1/vms/web/restart", object, repeatable=repeatable)
                await api.get("/v1/vms", object)  # The server that has failed is not tried first again.

    asyncio.run(main())
    assert got == reached


def test_a_login_whose_servers_are_all_gone_learns_the_new_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))

    async def main() -> None:
        async with (
            _server("dies", []) as old,
            _server("works", [], "new") as new,
            _server("works", [], {"api": [new]}) as identity,
            open_session() as session,
        ):
            login = Credentials(
                servers=(identity,), ca="", user="ann", access_token="a", refresh_token="r", expires_s=1e12
            )
            write_credentials(msgspec.structs.replace(login, api_servers=(old,)))
            with pytest.raises(Unavailable, match="no API server answers"):
                await ApiConnection(ApiTarget((old,), timeout_s=30, login=True), session).get("/v1/vms", str)
            target = ApiTarget((old,), timeout_s=30, login=True, discovered=True)
            assert await ApiConnection(target, session).get("/v1/vms", str) == "new"
            assert read_credentials().api_servers == (new,)

    asyncio.run(main())

"""An identity server answers a change only when its own access checks reflect it."""

import asyncio
from types import SimpleNamespace

import pytest

from plasmacloud.common.http_api import guard
from plasmacloud.iam.api.read_your_writes import ReadYourWrites
from plasmacloud.identity.verifier import Caller


@pytest.mark.parametrize(("method", "status", "revision"), [("PUT", 200, 7), ("PUT", 403, 6), ("GET", 200, 6)])
def test_only_a_successful_change_waits_for_the_mirror(method, status, revision):
    verifier, answered_at = SimpleNamespace(revision=6), []

    async def get(key):
        asyncio.get_running_loop().call_soon(setattr, verifier, "revision", 7)
        return SimpleNamespace(first=SimpleNamespace(mod_revision=7))

    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": status})

    async def send(message):
        answered_at.append(verifier.revision)

    scope = {"type": "http", "method": method, "state": {guard._CALLER: Caller(name="ann", token_id="t")}}
    asyncio.run(ReadYourWrites(app, SimpleNamespace(get=get), verifier)(scope, None, send))
    assert answered_at == [revision]

"""An audit entry names the request's objects, and exists before the request is acknowledged."""

import asyncio
import time

import pytest

from plasmacloud.client import Client
from plasmacloud.common.audit import chain, entries, store, writer
from plasmacloud.common.audit.requests import AuditedRequests, describe
from plasmacloud.identity.actor import UNRESTRICTED
from plasmacloud.identity.request_notes import current_notes
from support.store import ChainFire
from support.wait import DEADLINE_S


@pytest.fixture(scope="module")
def endpoints(tmp_path_factory):
    with ChainFire(tmp_path_factory.mktemp("store")) as running:
        yield running.endpoints


@pytest.fixture(autouse=True)
def _wait_for_a_slow_store(monkeypatch):
    monkeypatch.setattr(writer, "ANSWER_S", DEADLINE_S)


async def request(audit, method, action, status=200, dry_run=False):
    """Pass one request through the middleware, and return the status that the client gets."""
    sent = []

    async def handler(_scope, _receive, send):
        describe("ann", "")
        UNRESTRICTED.require(action, "web@shop")
        await current_notes().on_admission(action)
        current_notes().dry_run = dry_run
        await send({"type": "http.response.start", "status": status})

    async def send(message):
        sent.append(message)

    scope = {"type": "http", "method": method, "path": "/", "client": None, "state": {"request_id": "r"}}
    await AuditedRequests(handler, audit)(scope, None, send)
    return sent[0]["status"]


async def logged(client):
    return [chain.read(line) for line in await store.read_after(client, 0, 100)]


def test_changes_dry_runs_and_downloads_are_logged_before_their_response(endpoints):
    async def check():
        async with Client(endpoints, timeout=60) as client, writer.open_audit(client, "vm") as audit:
            await client.delete(entries.PREFIX, prefix=True)
            await request(audit, "GET", "vm.read")
            await request(audit, "GET", "vm.export")
            await request(audit, "POST", "vm.put", dry_run=True)
            assert [(*it.checks, it.dry_run) for it in await logged(client)] == [
                ("vm.export shop/web", False),
                ("vm.put shop/web", True),
            ]
            assert await request(audit, "POST", "vm.put", 409) == 409
            assert not (await client.get(entries.INTENTS, prefix=True)).kvs

    asyncio.run(check())


def test_a_change_whose_entry_is_never_written_is_not_acknowledged_and_is_logged_later(endpoints, monkeypatch):
    async def check():
        async with Client(endpoints, timeout=60) as client:
            await client.delete(entries.PREFIX, prefix=True)
            began_s, without_writer = time.time(), writer.Audit("vm", client)
            assert await request(without_writer, "DELETE", "vm.delete") == 503
            assert not await store.adopt_intent(client, began_s)
            later_s = time.time() + store.ABANDONED_S
            assert [await store.adopt_intent(client, later_s) for _ in range(2)] == [True, False]
            (entry,) = await logged(client)
            assert (entry.who, entry.checks, entry.outcome) == ("ann", ("vm.delete shop/web",), "failed")

    monkeypatch.setattr(writer, "DURABLE_S", 0.01)
    asyncio.run(check())

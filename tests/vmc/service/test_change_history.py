"""The history says who made each change, and a repeated request is carried out once."""

import asyncio
import json
from unittest.mock import AsyncMock

import pytest

from plasmacloud.common.audit import store as audit_store
from plasmacloud.common.audit.entries import AuditOutcome, Event
from plasmacloud.common.http_api.authentication import CLIENT_CERTIFICATE_SCOPE_KEY
from plasmacloud.console.server.audit_routes import read_page
from plasmacloud.console.server.repeated_requests import RepeatedRequests
from support.memory_store import VirtualClient


def history(plasma, *words: str) -> list[tuple[str, str]]:
    tasks = json.loads(plasma("task", "history", *words, "-o", "json").stdout)
    return [(task["kind"], task["message"]) for task in sorted(tasks, key=lambda task: task["started_ns"])]


def test_every_change_of_a_vm_has_an_entry(plane, plasma) -> None:
    for words in (
        "create ticker old",
        "start old",
        "pause old",
        "resume old",
        "set old --memory 128MiB --notes private",
        "set old --memory 128MiB",
        "stop old",
        "stop old",
    ):
        assert plasma("vm", *words.split()).exit_code == 0, words
    assert history(plasma, "old")[1:] == [
        ("start", "it was already running, so nothing changed"),
        ("pause", "pause requested"),
        ("resume", "resume requested"),
        ("change", "notes; memory: 64MiB → 128MiB"),
        ("stop", "stopped"),
        ("stop", "it was already stopped, so nothing changed"),
    ]


def test_the_entries_of_a_renamed_vm_are_found_under_both_names(plane, plasma) -> None:
    for words in ("create ticker former --stopped", "rename former present", "set present --priority 1"):
        assert plasma("vm", *words.split()).exit_code == 0, words
    entries = history(plasma, "present")
    assert entries[1:] == [("rename", "renamed to present"), ("change", "priority: 0 → 1")]
    assert history(plasma, "former") == entries


def test_a_change_that_no_service_describes_is_named_after_its_route(plane, plasma) -> None:
    assert plasma("quota", "set", "default", "--vms", "500").exit_code == 0
    assert plasma("host", "undrain", "h1").exit_code == 0
    assert history(plasma, "--kind", "change-quota") == [("change-quota", "change a project's limits")]
    assert history(plasma, "--kind", "undrain")[-1] == ("undrain", "it was not drained")


@pytest.mark.parametrize(
    ("status", "second", "executions"),
    [
        (200, {}, 1),
        (409, {}, 2),
        (200, {b"body": b"other"}, 2),
        (200, {b"idempotency-key": b"2"}, 2),
        (200, {b"authorization": b"bob"}, 2),
        (200, {b"certificate": b"bob"}, 2),
        (200, {b"origin": b""}, 2),
    ],
)
def test_only_the_same_successful_request_is_replayed(status: int, second: dict[bytes, bytes], executions: int) -> None:
    executed = []

    async def app(_scope, _receive, send) -> None:
        executed.append(None)
        await asyncio.sleep(0)
        await send({"type": "http.response.start", "status": status})
        await send({"type": "http.response.body", "body": b"%d" % len(executed)})

    async def request(middleware: RepeatedRequests, changes: dict[bytes, bytes]) -> int:
        headers = {b"idempotency-key": b"1", b"authorization": b"ann", b"host": b"h1", b"origin": b"https://h1"}
        headers, sent = headers | changes, asyncio.Queue()
        scope = {"type": "http", "method": "POST", "path": "/", "query_string": b"", "headers": headers.items()}
        scope["extensions"] = {CLIENT_CERTIFICATE_SCOPE_KEY: headers.pop(b"certificate", None)}
        body = {"type": "http.request", "body": headers.pop(b"body", b"")}
        await middleware(scope, AsyncMock(return_value=body), sent.put)
        return sent.get_nowait()["status"]

    async def twice() -> list[int]:
        middleware = RepeatedRequests(app)
        return await asyncio.gather(request(middleware, {}), request(middleware, second))

    assert asyncio.run(twice()) == [status] * 2
    assert len(executed) == executions


def test_the_audit_log_is_read_in_pages_without_gaps_and_can_be_searched() -> None:
    async def read() -> tuple[list[int], list[str]]:
        client = VirtualClient({})
        for batch in range(70):
            events = [
                Event(at_s=0, service="api", who=who, what=f"a{batch}!", outcome=AuditOutcome.DONE) for who in "xy"
            ]
            await audit_store.append(client, events)
        first = await read_page(client, 0, "")
        second = await read_page(client, first.before, "")
        assert second.before == 0
        found = await read_page(client, 0, "A3! y")
        return [it.number for it in first.entries + second.entries], [it.who + it.what for it in found.entries]

    assert asyncio.run(read()) == (list(range(140, 0, -1)), ["ya3!"])

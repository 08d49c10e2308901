"""A long request to a disk's primary outlives new leases, but not the server's process or its role."""

import asyncio
import itertools
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from plasmacloud.vmc.service import disk_reader
from plasmacloud.vmc.service.disk_reader import Registration, on_primary
from plasmacloud.vmc.storage.shared.images.connection import ImageEndpoint
from support.virtual_time import in_virtual_time


@pytest.mark.parametrize(
    ("event", "attempts"), [("new leases", ["a"]), ("restart", ["a", "a"]), ("takeover", ["a", "b"])]
)
@in_virtual_time
async def test_a_long_request_begins_again_only_if_its_server_is_gone(monkeypatch, event, attempts):
    copies, leases, asked = SimpleNamespace(pool="p", server="a"), {"a": 1, "b": 2}, []
    places = {"p": [ImageEndpoint("", server=name) for name in leases]}
    monkeypatch.setattr(disk_reader, "image_servers", AsyncMock(return_value=places))
    monkeypatch.setattr(
        disk_reader, "find_copies", AsyncMock(side_effect=lambda *_: ("d", SimpleNamespace(**vars(copies))))
    )
    find = AsyncMock(side_effect=lambda _, pool, server: Registration(pool, server, leases[server]))
    monkeypatch.setattr(disk_reader, "find_registration", find)

    async def attempt(place, _disk):
        asked.append(place.server)
        for second, lease in zip(range(300), itertools.count(10), strict=False):
            if len(asked) == 1 and second % 60 in (30, 35):
                leases["a"] = None if second % 60 == 30 else lease
                copies.server = "b" if event == "takeover" else "a"
            if not (event == "restart" and len(asked) == 1 and second >= 30):
                place.answered.set()
            await asyncio.sleep(1)
            if event == "restart" and second == 30:
                leases["a"] = 3
        return "done"

    assert await on_primary(None, SimpleNamespace(pool="p"), None, attempt) == "done"
    assert asked == attempts

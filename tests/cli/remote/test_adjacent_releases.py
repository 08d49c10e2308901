"""The command line and the API of adjacent releases work together."""

import asyncio
from unittest.mock import MagicMock

import httpx
import msgspec
import pytest

from plasmacloud.cli.common.cloud.command import CloudSettings
from plasmacloud.common.http_api.access import make_access
from plasmacloud.operations.api.app import make_app
from support.cli import Cli


def test_failover_show_reads_the_answer_of_a_cluster_without_a_restart_delay(monkeypatch):
    answer = b'{"lease_s": 0, "suspension": null, "restart_delay_s": null}'
    monkeypatch.setattr(CloudSettings, "call", lambda _a, _b, _c, kind, _d: msgspec.json.decode(answer, type=kind))
    assert Cli().json("cluster", "failover", "show")["restart_delay_s"] == 0


@pytest.mark.filterwarnings("ignore::litestar.exceptions.LitestarDeprecationWarning")
def test_the_api_tells_the_previous_command_to_ask_before_it_destroys_data():
    async def ask():
        app = make_app(MagicMock(), MagicMock(), make_access(listen="127.0.0.1:1"))
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1:1") as http:
            return await http.get("/v1/cluster/prompts")

    assert asyncio.run(ask()).json() == {"ask": True}

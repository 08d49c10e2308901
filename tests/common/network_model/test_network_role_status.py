"""What the network role reports about itself to `plasma server` and to `plasma network status`."""

import asyncio
import base64
from ipaddress import IPv4Interface
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from plasmacloud.client import Client
from plasmacloud.cluster.supervisor import readiness
from plasmacloud.common.network_model.records import HostStatus
from plasmacloud.prismnet.config import HostConfig
from plasmacloud.prismnet.jsonrpc import OvnError
from plasmacloud.prismnet.supervisor import _Supervisor
from support.wait import DEADLINE_S


def idle_supervisor(directory: Path) -> _Supervisor:
    config = HostConfig(
        name="n1",
        directory=directory,
        address="127.0.0.1",
        tunnel_address=IPv4Interface("127.0.0.1/8"),
        tunnel_interface="",
        userspace=True,
        uplinks={},
        tls=None,
    )
    return _Supervisor(Client("127.0.0.1:1", timeout=DEADLINE_S), config)


def test_a_registered_network_role_is_ready(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the host role starts a minute late at every boot, and every upgrade is rolled back."""

    async def store(*_request: object) -> SimpleNamespace:
        value = base64.b64encode(idle_supervisor(tmp_path)._status()).decode()
        return SimpleNamespace(status=200, json=lambda: {"kvs": [{"value": value}]})

    monkeypatch.setattr(readiness, "ask", store)
    assert asyncio.run(readiness.registered(["status/n1"], lambda: ["store"], None, "the role")()) == ""


def test_the_status_says_why_the_switch_cannot_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(*_words: object) -> str:
        raise OvnError("no such device")

    async def status() -> HostStatus:
        supervisor = idle_supervisor(tmp_path)
        supervisor._chassis.conf = SimpleNamespace(answers=True)
        with pytest.raises(OvnError):
            await supervisor._chassis.step()
        return msgspec.json.decode(supervisor._status(), type=HostStatus)

    monkeypatch.setattr("plasmacloud.prismnet.chassis.run_tool", refuse)
    assert asyncio.run(status()).pieces["vswitchd"].state == "cannot start: no such device"


def test_every_new_userspace_switch_stops_checking_tcp_sequence_numbers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a busy connection can stall permanently after a live migration, as `./dev package test` shows."""
    asked = []

    async def tool(_directory: Path, *words: str) -> str:
        asked.append(words[-1])
        if len(asked) == 1:
            raise OvnError("datapath not found")
        return ""

    async def no_rows(_database: str, *reads: object) -> list[list[object]]:
        return [[] for _ in reads]

    async def main() -> None:
        chassis = idle_supervisor(tmp_path)._chassis
        chassis.conf, chassis._database = SimpleNamespace(answers=True), SimpleNamespace(transact=no_rows)
        for pid, calls in ((7, 1), (7, 2), (7, 2), (8, 3)):
            chassis.vswitchd = SimpleNamespace(answers=True, wanted=True, pid=pid)
            await chassis.step()
            assert asked == ["dpctl/ct-disable-tcp-seq-chk"] * calls

    monkeypatch.setattr("plasmacloud.prismnet.chassis.run_tool", tool)
    monkeypatch.setattr("plasmacloud.prismnet.chassis.interfaces", dict)
    asyncio.run(main())

"""The way from a host into a network of VMs: TCP with a guest that has a real kernel."""

import asyncio
import os
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from plasmacloud.base.process import ManagedProcess
from plasmacloud.vmc.network.control_protocol import NicLink, SwitchSpec
from plasmacloud.vmc.network.gateway import GatewayConfig
from plasmacloud.vmc.network.switch import Switch
from support.cli import PLASMA
from support.wait import DEADLINE_S, wait_until_async

ADDRESS = "10.0.0.7"


async def ask(port: int, address: str = ADDRESS) -> tuple[str, bytes]:
    """Return the gateway's response, and the web page that is then fetched through it."""
    reader, writer = await asyncio.open_unix_connection("gw.gate")
    writer.write(f"{address} {port}\n".encode())
    problem = (await reader.readline()).decode().strip()
    if not problem:
        writer.write(b"GET /page HTTP/1.0\r\n\r\n")
    found = await reader.read()
    writer.close()
    return problem, found


@pytest.mark.parametrize("prepare", ["true", "mount -t tmpfs none /dev/net"], ids=["with TAP", "without TAP"])
def test_a_port_of_a_guest_is_reached_from_its_host(
    kernel_guest: Callable[..., tuple[str, ...]], tmp_path: Path, prepare: str
) -> None:
    (tmp_path / "page").write_bytes(os.urandom(300_000))
    server = [sys.executable, "-m", "http.server", "80"]
    config = msgspec.json.encode(GatewayConfig("gw", os.getpid())).decode()
    gateway = [
        "unshare",
        "--user",
        "--map-root-user",
        "--net",
        "--mount",
        *("sh", "-c", f'{prepare} && exec "$@"', "sh"),
        *PLASMA,
        "host",
        "gateway",
    ]
    processes = [
        ManagedProcess(
            "guest", kernel_guest("g1", "52:54:00:00:00:07", ADDRESS, *server), log_path=tmp_path / "guest.log"
        ),
        ManagedProcess("gateway", [*gateway, config], log_path=tmp_path / "gateway.log"),
    ]

    async def fetch_page() -> bytes:
        problem, response = await ask(80)
        return b"" if problem else response

    async def test() -> None:
        switch = Switch("h1")
        switch.apply(SwitchSpec(guests=(NicLink("g1", "lan"), NicLink("gw", "lan", gateway=True))))
        async with asyncio.timeout(DEADLINE_S):
            page = await wait_until_async(fetch_page, tolerate=OSError)
            assert page.endswith((tmp_path / "page").read_bytes())
            assert await ask(81) == ("Connection refused", b"")
            assert await ask(80, "10.0.0.8") == ("No route to host", b"")
        switch.apply(SwitchSpec())

    try:
        for process in processes:
            process.start()
        asyncio.run(test())
    finally:
        for process in processes:
            process.kill()
            print(process.log_path.read_text())

"""The storm sends a change once, because the answer to a repetition says nothing about the first attempt."""

import asyncio
from types import SimpleNamespace

import pytest

from plasmacloud.lab.targets.cluster.storm.api import Api
from support.wait import DEADLINE_S


class PlainApi(Api):
    def tls(self, machine):
        return False

    def url(self, machine, role):
        return super().url(machine, role).replace("https", "http")


@pytest.mark.parametrize("method", ["DELETE", "PUT", "POST"])
def test_a_change_whose_server_dies_before_answering_has_an_unknown_outcome(method):
    async def main():
        async def die(reader, writer):
            await reader.readuntil(b"\r\n\r\n")
            first.close()
            writer.close()

        async def refuse(reader, writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n")
            writer.close()

        first, second = [await asyncio.start_server(serve, "127.0.0.1", 0) for serve in (die, refuse)]
        ports = {name: {"api": it.sockets[0].getsockname()[1]} for name, it in (("h1", first), ("h2", second))}
        api = PlainApi(SimpleNamespace(ports=ports, with_role=lambda _role: list(ports)))
        try:
            return [(await api.send(method, "/v1/vms/web", timeout_s=DEADLINE_S)).status for _ in range(2)]
        finally:
            await api.close()
            first.close()
            second.close()

    assert asyncio.run(main()) == [0, 404], "only the second request, which cannot connect to h1, may go to h2"

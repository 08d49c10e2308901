"""If one of several database hosts is silent or still starting, the others are used."""

import asyncio
import struct
from collections.abc import Awaitable, Callable

import pytest
from contest import contest, new_election, run

from plasmacloud.election.errors import ElectionRefused, ElectionUnavailable, NoAnswer
from plasmacloud.election.postgres_connect import connect
from plasmacloud.postgres import PostgresServer
from support.wait import DEADLINE_S

Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


async def silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await reader.read()
    writer.close()


async def starting(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """As a server that recovers and is no hot standby."""
    (_, code) = struct.unpack("!II", await reader.readexactly(8))
    if code == 80877103:
        writer.write(b"N")
    await reader.read(65536)
    said = b"SFATAL\0VFATAL\0C57P03\0Mthe database system is starting up\0\0"
    writer.write(b"E" + struct.pack("!I", len(said) + 4) + said)
    writer.close()


@pytest.mark.parametrize("first", [silent, starting])
def test_an_unavailable_first_host_is_skipped(server: PostgresServer, first: Handler) -> None:
    async def main() -> None:
        other = await asyncio.start_server(first, "127.0.0.1", 0)
        port = other.sockets[0].getsockname()[1]
        url = f"postgres://plasma@127.0.0.1:{port},127.0.0.1:{server.port}/postgres?passfile={server.passfile}"
        try:
            async with contest(url, "a", election=new_election()) as (a,):
                assert a.candidate.problem == ""
        finally:
            other.close()

    run(main())


def test_a_refusal_is_permanent_only_if_all_hosts_refuse(server: PostgresServer) -> None:
    """A wrong password is not conclusive while another host is unreachable."""

    async def main() -> None:
        wrong = f"postgres://plasma:wrong@127.0.0.1:{server.port}"
        with pytest.raises(ElectionRefused, match="password"):
            await connect(f"{wrong},127.0.0.1:{server.port}/postgres", name="test", timeout_s=DEADLINE_S)
        with pytest.raises(ElectionUnavailable, match=r"password.*refused"):
            await connect(f"{wrong},127.0.0.1:1/postgres", name="test", timeout_s=DEADLINE_S)
        other = await asyncio.start_server(silent, "127.0.0.1", 0)
        port = other.sockets[0].getsockname()[1]
        with pytest.raises(NoAnswer, match=r"password.*timed out"):
            await connect(f"{wrong},127.0.0.1:{port}/postgres", name="test", timeout_s=3.0)
        other.close()

    run(main())

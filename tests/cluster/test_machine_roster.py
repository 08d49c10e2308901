"""Ports that require a client certificate admit only the current machines of a closed cluster."""

import asyncio
import contextlib

import pytest
import uvloop

from plasmacloud.base import pki
from plasmacloud.base.files.machine_roster import MachineRoster, roster_file, write_roster
from plasmacloud.base.tls import ClientTls, ServerTls, TlsFiles


@pytest.fixture
def certificates(tmp_path):
    pki.init_authority(tmp_path)
    for name in ("n1", "n2"):
        pki.issue(tmp_path, name, ["127.0.0.1"])
    pki.issue(tmp_path, "ann", client_only=True)
    return tmp_path


def list_machines(directory, *names):
    write_roster(roster_file(directory / "n1.crt"), {pki.key_digest(directory / f"{n}.crt"): n for n in names})


@contextlib.asynccontextmanager
async def ticking_server(directory, **options):
    """Serve a stream of bytes, like a watch, and yield a function that connects with a certificate."""

    async def tick(_reader, writer):
        with contextlib.suppress(OSError, asyncio.CancelledError), contextlib.closing(writer):
            while not writer.is_closing():
                writer.write(b".")
                await asyncio.sleep(0.02)

    tls = ServerTls(TlsFiles.of(directory, "n1"), require_client=True, **options)
    server = await asyncio.start_server(tick, "127.0.0.1", 0, ssl=tls.context)
    writers = []

    async def connect(name):
        context = ClientTls(TlsFiles.of(directory, name)).context
        with contextlib.suppress(OSError):
            reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname(), ssl=context)
            writers.append(writer)
            return reader if await reader.read(1) else None
        return None

    try:
        async with asyncio.timeout(30):
            yield connect
    finally:
        server.close()
        for writer in writers:
            writer.transport.abort()


async def until_closed(reader):
    with contextlib.suppress(OSError):
        await reader.read()


@pytest.mark.parametrize("loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_closing_and_leaving_end_open_connections(certificates, loop):
    async def run():
        async with ticking_server(certificates) as connect:
            person, machine = await connect("ann"), await connect("n2")
            assert person, "without a roster, every certificate of the CA is admitted"
            list_machines(certificates, "n1", "n2")
            await until_closed(person)
            assert not await connect("ann")
            assert await connect("n2")
            list_machines(certificates, "n1")
            await until_closed(machine)
            assert not await connect("n2")
            assert await connect("n1")

    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(run())


def test_a_new_certificate_with_a_machines_name_is_refused(certificates):
    list_machines(certificates, "n1", "n2")
    pki.issue(certificates, "n2", ["127.0.0.1"], replace=True)

    async def run():
        async with ticking_server(certificates, also_admits=lambda der: pki.read_holder(der).name == "ann") as connect:
            assert not await connect("n2")
            assert await connect("ann")

    asyncio.run(run())


def test_deleting_the_file_does_not_open_a_running_server(tmp_path):
    ticks = iter(range(100))
    roster = MachineRoster(tmp_path / "n1.machines", lambda: next(ticks))
    assert roster.admits(b"anything")
    write_roster(tmp_path / "n1.machines", {})
    assert not roster.admits(b"anything")
    (tmp_path / "n1.machines").unlink()
    assert not roster.admits(b"anything")

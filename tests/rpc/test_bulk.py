"""Calls of every size on one connection, with and without TLS, on both event loops."""

import asyncio
import contextlib
import random
import socket

import pytest
import uvloop

from plasmacloud.base import pki
from plasmacloud.base.address import Address
from plasmacloud.base.memory.aligned import AlignedMemory, is_aligned
from plasmacloud.base.tls import ClientTls, ServerTls, TlsFiles
from plasmacloud.rpc.bulk import BulkChannel, serve_bulk


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("secure", [False, True])
@pytest.mark.parametrize("aligned", [False, True])
def test_concurrent_calls_of_all_sizes_get_their_own_reply(run, secure, aligned, tmp_path):
    pki.init_authority(tmp_path)
    pki.issue(tmp_path, "a", ["127.0.0.1"])
    files = TlsFiles(tmp_path / "a.crt", tmp_path / "a.key", tmp_path / "ca.crt")
    rng = random.Random(1)
    sizes = [0, 1, 5000, *range((32 << 10) - 20, (32 << 10) + 3), 300_000, 3 << 20] * 3
    bodies = [rng.randbytes(size) for size in rng.sample(sizes, len(sizes))]

    async def echo(method, head, body):
        await asyncio.sleep(rng.random() / 100)  # The received buffer must stay valid while other calls run.
        assert not aligned or len(body) < 300_000 or is_aligned(body)
        return head, body

    async def main():
        sock = socket.create_server(("127.0.0.1", 0))
        channel = BulkChannel(Address(*sock.getsockname()), b"secret", ClientTls(files) if secure else None)
        tls = ServerTls(files, require_client=True) if secure else None
        async with serve_bulk(sock, echo, b"secret", tls, AlignedMemory() if aligned else None):
            with contextlib.closing(channel):
                calls = [channel.call(1, b"head", body[:7], b"", body[7:], timeout_s=60) for body in bodies]
                answers = await asyncio.gather(*calls)
        await asyncio.sleep(0.01)
        return [(bytes(head), bytes(body)) for head, body in answers]

    assert run(main()) == [(b"head", body) for body in bodies]

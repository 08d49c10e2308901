"""gRPC over TLS: certificate checks, ALPN, and certificate reloads in a running server."""

import asyncio
import shutil
import socket
import ssl
import struct
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from rpc_harness import run

from plasmacloud.base import pki as pki_module
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.pki import init_authority, issue
from plasmacloud.base.tls import ClientTls, ServerTls, TlsFiles
from plasmacloud.rpc.client.channel import Channel
from plasmacloud.rpc.server.health import HealthService, ServingStatus
from plasmacloud.rpc.server.server import Server
from plasmacloud.rpc.server.service import ServiceTable
from plasmacloud.rpc.status import Execution, RpcError, StatusCode
from support.wait import DEADLINE_S

CHECK = "/grpc.health.v1.Health/Check"


@pytest.fixture
def pki(tmp_path: Path) -> Path:
    directory = tmp_path / "pki"
    init_authority(directory)
    issue(directory, "server", ["127.0.0.1"])
    issue(directory, "client", client_only=True)
    return directory


def health_server() -> Server:
    table = ServiceTable()
    health = HealthService()
    health.register(table)
    health.set("", ServingStatus.SERVING)
    return Server(table)


def tls_with_ca_only(pki: Path) -> ClientTls:
    return ClientTls(TlsFiles(authority=pki / "ca.crt"))


async def ask(port: int, tls: ClientTls | None) -> bytes:
    channel = Channel("127.0.0.1", port, tls=tls)
    try:
        await channel.connect(DEADLINE_S)
        return await channel.unary(CHECK, b"", timeout=DEADLINE_S)
    finally:
        await channel.close()


def test_a_call_to_an_untrusted_server_is_not_executed(pki: Path, tmp_path: Path) -> None:
    init_authority(tmp_path / "other")

    async def main() -> None:
        server = health_server()
        _, port = await server.start("127.0.0.1", 0, tls=ServerTls(TlsFiles.of(pki, "server")))
        try:
            with pytest.raises(RpcError, match="certificate is not accepted") as caught:
                await ask(port, tls_with_ca_only(tmp_path / "other"))
            assert caught.value.code is StatusCode.UNAVAILABLE
            assert caught.value.executed is Execution.NOT_EXECUTED
        finally:
            await server.close(1.0)

    run(main())


def test_a_certificate_for_another_host_is_not_accepted(pki: Path) -> None:
    issue(pki, "elsewhere", ["10.9.9.9"])

    async def main() -> None:
        server = health_server()
        _, port = await server.start("127.0.0.1", 0, tls=ServerTls(TlsFiles.of(pki, "elsewhere")))
        try:
            with pytest.raises(RpcError, match="certificate is not accepted"):
                await ask(port, tls_with_ca_only(pki))
        finally:
            await server.close(1.0)

    run(main())


def test_an_expired_server_certificate_is_reported_as_expired(pki: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Earlier(datetime):
        @classmethod
        def now(cls, tz: object = None) -> datetime:  # type: ignore[override]
            return datetime.now(UTC) - timedelta(days=10)

    with monkeypatch.context() as past:
        past.setattr(pki_module, "datetime", Earlier)
        issue(pki, "server", ["127.0.0.1"], days=5, replace=True)

    async def main() -> None:
        server = health_server()
        _, port = await server.start("127.0.0.1", 0, tls=ServerTls(TlsFiles.of(pki, "server")))
        try:
            with pytest.raises(RpcError, match="the server's certificate is not accepted: certificate has expired"):
                await ask(port, tls_with_ca_only(pki))
        finally:
            await server.close(1.0)

    run(main())


def test_mutual_tls_lets_in_only_holders_of_a_certificate(pki: Path) -> None:
    async def main() -> None:
        server = health_server()
        tls = ServerTls(TlsFiles.of(pki, "server"), require_client=True)
        _, port = await server.start("127.0.0.1", 0, tls=tls)
        try:
            assert await ask(port, ClientTls(TlsFiles.of(pki, "client"))) == b"\x08\x01"
            with pytest.raises(RpcError, match="requires a client certificate") as caught:
                await ask(port, tls_with_ca_only(pki))
            assert caught.value.code is StatusCode.UNAVAILABLE
        finally:
            await server.close(1.0)

    run(main())


@pytest.mark.parametrize("reset", [False, True], ids=["close", "reset"])
@pytest.mark.parametrize(("name", "explained"), [("client", True), ("server", False)])
def test_a_user_whose_connection_is_dropped_after_the_handshake_is_told_why(
    pki: Path, name: str, explained: bool, reset: bool
) -> None:
    """Whether a refusal arrives as a close or as a reset depends on whether the server had read everything."""

    class Drops(asyncio.Protocol):
        def connection_made(self, transport) -> None:
            self.transport = transport

        def data_received(self, data: bytes) -> None:
            if reset:
                linger = struct.pack("ii", 1, 0)
                self.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
            self.transport.abort()

    async def main() -> None:
        context = ServerTls(TlsFiles.of(pki, "server")).context
        async with await asyncio.get_running_loop().create_server(Drops, "127.0.0.1", 0, ssl=context) as server:
            with pytest.raises(RpcError, match="lost") as caught:
                await ask(server.sockets[0].getsockname()[1], ClientTls(TlsFiles.of(pki, name)))
        assert ("reset by peer" in caught.value.message) == reset
        assert ("admits only its machines" in caught.value.message) == explained

    run(main())


def test_plaintext_to_a_tls_port_and_the_reverse_fail_cleanly(pki: Path) -> None:
    async def main() -> None:
        secure, plain = health_server(), health_server()
        _, secure_port = await secure.start("127.0.0.1", 0, tls=ServerTls(TlsFiles.of(pki, "server")))
        _, plain_port = await plain.start("127.0.0.1", 0)
        try:
            for port, tls, told in (
                (secure_port, None, "this port speaks TLS"),
                (plain_port, tls_with_ca_only(pki), "does not speak TLS"),
            ):
                with pytest.raises(RpcError, match=told) as caught:  # at once, not when the time is up
                    await ask(port, tls)
                assert caught.value.code is StatusCode.UNAVAILABLE
            assert await ask(secure_port, tls_with_ca_only(pki)) == b"\x08\x01", "the server goes on"
            assert await ask(plain_port, None) == b"\x08\x01"
        finally:
            await secure.close(1.0)
            await plain.close(1.0)

    run(main())


def test_valid_new_certificates_are_reloaded_and_invalid_ones_ignored(pki: Path) -> None:
    now = [0.0]

    async def serial(port: int) -> int:
        context = ssl.create_default_context(cafile=str(pki / "ca.crt"))
        context.set_alpn_protocols(["h2"])
        _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
        try:
            return int(writer.get_extra_info("peercert")["serialNumber"], 16)
        finally:
            writer.close()

    async def main() -> None:
        server = health_server()
        tls = ServerTls(TlsFiles.of(pki, "server"), clock=lambda: now[0])
        _, port = await server.start("127.0.0.1", 0, tls=tls)
        try:
            first = await serial(port)
            good = {name: (pki / name).read_bytes() for name in ("server.crt", "server.key")}
            (pki / "server.key").write_bytes((pki / "client.key").read_bytes())
            now[0] += 2
            assert await serial(port) == first, "a key that does not fit changes nothing"
            (pki / "server.key").write_bytes(good["server.key"])
            renewed = issue(pki, "server", ["127.0.0.1"], replace=True)
            now[0] += 2
            assert await serial(port) == renewed.serial != first
            assert tls.reloads == 1
        finally:
            await server.close(1.0)

    run(main())


@pytest.mark.parametrize("broken", ["missing", "not a key", "another's key", "no key"])
def test_unusable_tls_files_are_named_in_the_error(pki: Path, broken: str) -> None:
    files = TlsFiles.of(pki, "server")
    assert files.key is not None
    if broken == "missing":
        files.key.unlink()
    elif broken == "not a key":
        files.key.write_text("nonsense")
    elif broken == "another's key":
        shutil.copy(pki / "client.key", files.key)
    else:
        files = TlsFiles(certificate=files.certificate, authority=files.authority)
    with pytest.raises(ConfigError, match=r"server\.key|without a key"):
        ServerTls(files)


def test_both_cas_of_a_bundle_are_trusted(pki: Path, tmp_path: Path) -> None:
    """This allows a CA to be rotated without downtime."""
    init_authority(tmp_path / "next")
    issue(tmp_path / "next", "client", client_only=True)
    both = tmp_path / "both.crt"
    both.write_bytes((pki / "ca.crt").read_bytes() + (tmp_path / "next" / "ca.crt").read_bytes())

    async def main() -> None:
        server = health_server()
        files = TlsFiles(pki / "server.crt", pki / "server.key", both)
        _, port = await server.start("127.0.0.1", 0, tls=ServerTls(files, require_client=True))
        try:
            for directory in (pki, tmp_path / "next"):
                shown = TlsFiles(directory / "client.crt", directory / "client.key", both)
                assert await ask(port, ClientTls(shown)) == b"\x08\x01"
        finally:
            await server.close(1.0)

    run(main())


def test_mutual_tls_needs_an_authority(pki: Path) -> None:
    files = TlsFiles.of(pki, "server")
    with pytest.raises(ConfigError, match="without a CA certificate"):
        ServerTls(TlsFiles(files.certificate, files.key), require_client=True)


def test_curl_negotiates_http2_by_alpn(pki: Path) -> None:
    curl = shutil.which("curl")
    if curl is None:
        pytest.skip("curl is not installed")

    async def main() -> str:
        server = health_server()
        _, port = await server.start("127.0.0.1", 0, tls=ServerTls(TlsFiles.of(pki, "server")))
        argv = [curl, "-s", "--http2", "--cacert", str(pki / "ca.crt"), "-H", "content-type: application/grpc"]
        argv += ["-H", "te: trailers", "--data-binary", "@-", "-o", str(pki / "out"), "-w", "%{http_version}"]
        try:
            done = await asyncio.to_thread(
                subprocess.run,
                [*argv, f"https://127.0.0.1:{port}{CHECK}"],
                input=b"\0\0\0\0\0",
                capture_output=True,
                timeout=DEADLINE_S,
            )
        finally:
            await server.close(1.0)
        return done.stdout.decode()

    assert run(main()) == "2"
    assert (pki / "out").read_bytes() == b"\0\0\0\0\x02\x08\x01"


def test_a_channel_with_a_call_in_flight_closes_while_its_server_is_frozen(pki: Path) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pki / "server.crt", pki / "server.key")
    context.set_alpn_protocols(["h2"])
    empty_settings = bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])

    def receive_request(listener: socket.socket) -> ssl.SSLSocket:
        plain = listener.accept()[0]
        plain.settimeout(DEADLINE_S)
        connection = context.wrap_socket(plain, server_side=True)
        connection.sendall(empty_settings)
        while b"the request" not in (data := connection.recv(1 << 16)):
            assert data, "the client has disconnected"
        return connection

    async def main() -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            listener.settimeout(DEADLINE_S)
            channel = Channel(*listener.getsockname(), tls=tls_with_ca_only(pki))
            call = asyncio.ensure_future(channel.unary(CHECK, b"the request", timeout=DEADLINE_S))
            with await asyncio.to_thread(receive_request, listener):
                await channel.close()
        with pytest.raises(RpcError, match="was closed"):
            await call

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:  # uvloop tolerates a second close.
        runner.run(main())

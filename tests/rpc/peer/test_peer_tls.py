"""The peer transport with mutual TLS: which certificates are accepted, and how both sides report a refusal."""

import asyncio
import contextlib
import gc
import socket
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from peer_members import Member, RawDialer, fully_connected, run, steady_options

from plasmacloud.base import pki as pki_module
from plasmacloud.base.pki import init_authority, issue
from plasmacloud.base.tls import ClientTls, ServerTls, TlsFiles
from plasmacloud.rpc import tls_dial
from plasmacloud.rpc.peer.certificate import ALPN
from plasmacloud.rpc.peer.wire import PeerClaim, PeerRefusal, RefusalCode, decode_refusal
from plasmacloud.rpc.tls_listener import TlsListener
from support.wait import DEADLINE_S, wait_until_async

FAST_RETRIES = steady_options(retry_min_s=0.01, retry_max_s=0.02, refused_retry_min_s=0.01, refused_retry_max_s=0.02)


@pytest.fixture
def pki(tmp_path: Path) -> Path:
    directory = tmp_path / "pki"
    init_authority(directory)
    for name in ("one", "two", "three"):
        issue(directory, name, ["127.0.0.1"])
    issue(directory, "client", client_only=True)
    return directory


@pytest.fixture
def logged(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """What the transports of this process log, one line each."""
    lines: list[str] = []

    class Log:
        def write(self, event: str, **fields: object) -> None:
            lines.append(f"{event} {fields.get('reason', '')}")

        debug = info = warning = error = write

    for module in ("transport", "admission"):
        monkeypatch.setattr(f"plasmacloud.rpc.peer.{module}.log", Log())
    return lines


def tls_member(pki: Path, member_id: int, name: str, certificate: str = "", **more: object) -> Member:
    files = TlsFiles.of(pki, certificate or name)
    return Member(
        member_id,
        name=name,
        server_tls=ServerTls(files, require_client=True, protocols=(ALPN,)),
        client_tls=ClientTls(files, protocols=(ALPN,), check_server_name=False),
        options=FAST_RETRIES,
        **more,
    )


async def start_and_connect(one: Member, two: Member) -> None:
    await one.start()
    await two.start()
    one.knows(2, two.port)
    two.knows(1, one.port)


def test_an_unexpected_error_does_not_end_the_dialling(pki, logged, monkeypatch):
    errors = [RuntimeError("unexpected")]

    async def connect(host, port):
        if errors:
            raise errors.pop()
        return await tls_dial.connect(host, port)

    async def scenario():
        one, two = tls_member(pki, 1, "one"), tls_member(pki, 2, "two")
        await start_and_connect(one, two)
        await wait_until_async(lambda: fully_connected(one, 2) and fully_connected(two, 1))

    monkeypatch.setattr("plasmacloud.rpc.peer.transport.connect", connect)
    run(scenario)
    assert any("internal error" in line for line in logged)


def test_frames_pass_in_both_directions(pki: Path) -> None:
    async def scenario() -> None:
        one, two = tls_member(pki, 1, "one"), tls_member(pki, 2, "two")
        await start_and_connect(one, two)
        await wait_until_async(lambda: fully_connected(one, 2) and fully_connected(two, 1))
        assert one.transport.send(2, b"x" * 3_000_000)
        assert two.transport.send(1, b"y")
        await wait_until_async(lambda: two.frames == [(1, b"x" * 3_000_000)] and one.frames == [(2, b"y")])
        await two.close()
        await wait_until_async(lambda: one.lost == [2])

    run(scenario)


def test_a_name_that_differs_from_the_certificate_is_refused_and_logged_on_both_sides(
    pki: Path, logged: list[str]
) -> None:
    async def scenario() -> None:
        logged.clear()
        one, two = tls_member(pki, 1, "one"), tls_member(pki, 2, "two", certificate="three")
        await start_and_connect(one, two)
        reason = "peer claims to be 'two', but its certificate is for 'three'"
        await wait_until_async(lambda: any(line.startswith("refused a peer") and reason in line for line in logged))
        await wait_until_async(
            lambda: any(line.startswith("cannot connect to peer") and reason in line for line in logged)
        )
        assert not one.frames
        assert 2 not in one.connected or not one.peer(2).incoming

    run(scenario)


def test_the_admission_check_gets_the_certificate_name_in_both_directions(pki: Path) -> None:
    async def scenario() -> None:
        asked: list[tuple[int, str]] = []

        def judge(claim: PeerClaim) -> PeerRefusal | None:
            asked.append((claim.member_id, claim.certified))
            return PeerRefusal(RefusalCode.CERTIFICATE, "not that one") if claim.certified == "three" else None

        one = tls_member(pki, 1, "one", judge=judge)
        two = tls_member(pki, 2, "three")
        await start_and_connect(one, two)
        await wait_until_async(lambda: asked.count((2, "three")) >= 2)
        await wait_until_async(lambda: "not that one" in (two.peer(1).last_error or ""))
        assert one.connected == [] == two.connected

    run(scenario)


def test_a_client_certificate_is_refused_for_a_member(pki: Path) -> None:
    async def scenario() -> None:
        one = await tls_member(pki, 1, "one").start()
        context = ClientTls(TlsFiles.of(pki, "client"), check_server_name=False).context
        reader, writer = await asyncio.open_connection("127.0.0.1", one.port, ssl=context)
        caller = RawDialer(reader, writer)
        writer.write(RawDialer.greeting(member_id=2))
        _, payload = await caller.read_frame()
        refusal = decode_refusal(payload)
        assert refusal.code is RefusalCode.CERTIFICATE
        assert "the certificate of 'client' is not a member certificate" in refusal.reason
        await caller.closed_by_other_side()

    run(scenario)


@pytest.mark.parametrize("shown", ["nothing", "a stranger's", "an expired one"])
def test_a_peer_without_a_trusted_certificate_learns_the_reason(
    pki: Path, tmp_path: Path, logged: list[str], shown: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if shown == "a stranger's":
        init_authority(tmp_path / "other")
        issue(tmp_path / "other", "two", ["127.0.0.1"])
        files = TlsFiles(tmp_path / "other" / "two.crt", tmp_path / "other" / "two.key", pki / "ca.crt")
    elif shown == "an expired one":
        expire(pki, "two", monkeypatch)
        files = TlsFiles.of(pki, "two")
    else:
        files = TlsFiles(authority=pki / "ca.crt")
    told, heard = {
        "nothing": ("presented no certificate", "requires a client certificate"),
        "a stranger's": ("unable to get local issuer certificate", "does not trust the CA"),
        "an expired one": ("certificate has expired", "rejected our certificate as expired"),
    }[shown]

    async def scenario() -> None:
        logged.clear()
        one = await tls_member(pki, 1, "one").start()
        two = Member(2, name="two", client_tls=ClientTls(files, check_server_name=False), options=FAST_RETRIES)
        await two.start()
        two.knows(1, one.port)
        await wait_until_async(lambda: any(line.startswith("closed a connection") and told in line for line in logged))
        await wait_until_async(
            lambda: any(line.startswith("cannot connect to peer") and heard in line for line in logged)
        )
        assert one.connected == [] == two.connected

    run(scenario)


def test_an_untrusted_listener_is_refused_and_both_sides_log_the_reason(
    pki: Path, tmp_path: Path, logged: list[str]
) -> None:
    init_authority(tmp_path / "other")
    issue(tmp_path / "other", "one", ["127.0.0.1"])

    async def scenario() -> None:
        logged.clear()
        one = await tls_member(tmp_path / "other", 1, "one").start()
        two = await tls_member(pki, 2, "two").start()
        two.knows(1, one.port)
        await wait_until_async(
            lambda: any("cannot connect to peer the peer's certificate is not accepted" in line for line in logged)
        )
        await wait_until_async(
            lambda: any("closed a connection" in line and "does not trust the CA" in line for line in logged)
        )

    run(scenario)


def test_a_plaintext_and_tls_mismatch_is_reported_on_both_sides(pki: Path) -> None:
    async def scenario() -> None:
        one = await tls_member(pki, 1, "one").start()
        plain = await Member(2, options=FAST_RETRIES).start()
        plain.knows(1, one.port)
        one.knows(2, plain.port)
        await wait_until_async(lambda: "requires TLS" in (plain.peer(1).last_error or ""))
        await wait_until_async(lambda: "peer uses TLS on this port" in (one.peer(2).last_error or ""))

    run(scenario)


def test_renewed_certificates_apply_to_new_connections_only(pki: Path) -> None:
    async def scenario() -> None:
        one, two = tls_member(pki, 1, "one"), tls_member(pki, 2, "two")
        await start_and_connect(one, two)
        await wait_until_async(lambda: fully_connected(one, 2) and fully_connected(two, 1))
        renewed = issue(pki, "one", ["127.0.0.1"], replace=True)
        assert one.transport.send(2, b"before"), "existing connections must stay open"
        context = ClientTls(TlsFiles.of(pki, "three"), check_server_name=False).context

        async def shown() -> int:
            _, writer = await asyncio.open_connection("127.0.0.1", one.port, ssl=context)
            serial = int(writer.get_extra_info("peercert")["serialNumber"], 16)
            writer.transport.abort()
            return serial

        while await shown() != renewed.serial:
            await asyncio.sleep(0.05)
        assert one.lost == [] == two.lost

    run(scenario)


def test_connections_without_a_handshake_are_evicted_by_newer_ones(pki: Path) -> None:
    async def scenario() -> None:
        options = steady_options(max_unauthenticated=4, handshake_timeout_s=3600.0)
        files = TlsFiles.of(pki, "one")
        one = Member(1, name="one", server_tls=ServerTls(files, require_client=True), options=options)
        await one.start()
        silent = [await RawDialer.dial(one.port) for _ in range(6)]
        await silent[0].closed_by_other_side()
        await silent[1].closed_by_other_side()
        two = await tls_member(pki, 2, "two").start()
        two.knows(1, one.port)
        await wait_until_async(lambda: two.peer(1).connected)

    run(scenario)


def test_a_connection_evicted_before_its_handshake_is_closed(pki: Path) -> None:
    """Both connections are in the backlog when the listener starts, so it accepts them together."""

    async def scenario() -> None:
        listening = socket.create_server(("127.0.0.1", 0))
        listening.setblocking(False)
        first, second = (socket.create_connection(listening.getsockname()) for _ in range(2))
        with first, second:
            first.setblocking(False)
            listener = TlsListener(
                [listening],
                ServerTls(TlsFiles.of(pki, "one")),
                asyncio.Protocol,
                on_refused=lambda _place, _reason: None,
                to_plaintext=lambda _error: b"",
                max_handshakes=1,
            )
            async with asyncio.timeout(DEADLINE_S):
                with contextlib.suppress(ConnectionResetError):
                    assert await asyncio.get_running_loop().sock_recv(first, 1) == b""
            listener.close()
            await listener.wait_closed()
        gc.collect()  # An unclosed socket raises a ResourceWarning, which fails the test.

    run(scenario)


def expire(pki: Path, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace a certificate with one that expired five days ago."""

    class Earlier(datetime):
        @classmethod
        def now(cls, tz: object = None) -> datetime:  # type: ignore[override]
            return datetime.now(UTC) - timedelta(days=10)

    with monkeypatch.context() as past:
        past.setattr(pki_module, "datetime", Earlier)
        issue(pki, name, ["127.0.0.1"], days=5, replace=True)


def test_plaintext_claims_have_no_certified_name() -> None:
    """The admission check still runs without TLS."""

    async def scenario() -> None:
        asked: list[str] = []

        def judge(claim: PeerClaim) -> None:
            asked.append(claim.certified)

        one, two = Member(1, judge=judge), Member(2)
        await start_and_connect(one, two)
        await wait_until_async(lambda: len(asked) == 2)
        assert asked == ["", ""]

    run(scenario)


def test_the_peer_context_disables_session_resumption(pki: Path) -> None:
    context = ServerTls(TlsFiles.of(pki, "one"), require_client=True).context
    assert context.num_tickets == 0
    assert context.options & ssl.OP_NO_TICKET

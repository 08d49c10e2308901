"""The peer transport refuses mismatched dialers, mismatched listeners and unrelated clients."""

import asyncio

import pytest
from peer_members import Member, RawDialer, RawListener, fully_connected, hello, pair, run, steady_options

from plasmacloud.base.logging import kept_events
from plasmacloud.rpc.peer.frames import MAGIC, FrameType
from plasmacloud.rpc.peer.transport import PeerTransport
from plasmacloud.rpc.peer.wire import Hello, PeerClaim, RefusalCode, decode_refusal, encode_frame, encode_hello
from support.wait import wait_until_async

NEVER_S = 3600.0


# Refusals


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"cluster_id": 0xC2}, RefusalCode.CLUSTER),
        ({"version_min": 1, "version_max": 1}, RefusalCode.VERSION),
        ({"receiver_id": 3}, RefusalCode.RECEIVER),
        ({"member_id": 1}, RefusalCode.SENDER),
    ],
)
def test_a_mismatched_handshake_is_refused_with_a_reason_and_logged_once(
    changes: dict[str, int], code: RefusalCode
) -> None:
    async def main() -> None:
        one = await Member(1).start()
        with kept_events() as logs:
            for _ in range(3):
                caller = await RawDialer.greet(one.port, **changes)
                kind, payload = await caller.read_frame()
                assert kind == FrameType.REFUSAL
                assert decode_refusal(payload).code == code
                await caller.closed_by_other_side()
        assert [entry["event"] for entry in logs] == ["refused a peer"], "once per reason, however often it calls"
        assert one.lost == []

    run(main)


def test_raising_the_required_version_disconnects_only_older_peers() -> None:
    """This happens when the cluster version rises."""

    async def main() -> None:
        one, two = await pair(version_min=2, version=3)
        old = await Member(3, version_min=2, version=2).start()
        old.knows(1, one.port)
        one.knows(3, old.port)
        await wait_until_async(lambda: fully_connected(one, 3) and fully_connected(old, 1))
        assert (one.peer(2).version, one.peer(3).version) == (3, 2)
        for member in (one, two):
            member.transport.require_version(3)
        assert one.lost == [3]
        await wait_until_async(lambda: "too old for this cluster" in (old.peer(1).last_error or ""))
        assert not one.peer(3).connected
        assert fully_connected(one, 2)
        assert fully_connected(two, 1)
        assert two.lost == []

    run(main)


def test_a_pending_handshake_is_dropped_when_the_required_version_rises() -> None:
    async def main() -> None:
        judged: list[asyncio.Future[None]] = []

        def judge(_claim: PeerClaim) -> asyncio.Future[None]:
            judged.append(asyncio.get_running_loop().create_future())
            return judged[-1]

        one = await Member(1, version_min=2, version=3, judge=judge).start()
        caller = await RawDialer.greet(one.port, version_min=2, version_max=2)
        await wait_until_async(lambda: bool(judged))
        one.transport.require_version(3)
        with kept_events() as logs:
            judged[0].set_result(None)
            await caller.closed_by_other_side()
        assert logs == [], "it was never connected"

    run(main)


@pytest.mark.interpreted
def test_a_refused_member_logs_once_and_keeps_retrying() -> None:
    async def main() -> None:
        retry = steady_options(refused_retry_min_s=0.01, refused_retry_max_s=0.02)
        with kept_events() as logs:
            one = await Member(1, cluster_id=0xC2).start()
            two = await Member(2, options=retry).start()
            two.knows(1, one.port)
            greetings = count_greetings(one.transport)
            await wait_until_async(lambda: len(greetings) >= 5)
            await two.close()
            await one.close()
        assert [(entry["event"], entry["level"]) for entry in logs] == [
            ("refused a peer", "warning"),
            ("cannot connect to peer", "warning"),
        ]
        assert all("cluster 00000000000000c2" in entry["reason"] for entry in logs)
        assert two.connected == two.lost == one.lost == []

    run(main)


def count_greetings(transport: PeerTransport) -> list[Hello]:
    seen: list[Hello] = []
    judge = transport.link_greeted
    transport.link_greeted = lambda link, hello: (seen.append(hello), judge(link, hello))[1]  # type: ignore[method-assign, func-returns-value]
    return seen


def test_a_removed_peer_is_disconnected_and_refused_without_a_loss_report() -> None:
    async def main() -> None:
        one, two = await pair()
        one.transport.remove_peer(2)
        assert one.transport.peers() == []
        assert not one.transport.send(2, b"x")
        await wait_until_async(lambda: two.lost == [1])
        await wait_until_async(lambda: "was removed" in (two.peer(1).last_error or ""))
        assert one.lost == []
        one.knows(2, two.port)
        await wait_until_async(lambda: fully_connected(two, 1))

    run(main)


def test_a_changed_address_moves_the_connection_without_a_report() -> None:
    async def main() -> None:
        one, here, there = await Member(1).start(), await Member(2).start(), await Member(2).start()
        one.knows(2, here.port)
        await wait_until_async(lambda: one.connected == [2])
        one.knows(2, here.port)  # unchanged: nothing happens
        assert one.peer(2).connected
        one.knows(2, there.port)
        assert not one.peer(2).connected
        await wait_until_async(lambda: one.connected == [2, 2])
        assert one.transport.send(2, b"x")
        await wait_until_async(lambda: there.frames == [(1, b"x")])
        assert one.lost == []

    run(main)


# Strangers


def test_garbage_closes_only_its_own_connection() -> None:
    async def main() -> None:
        one, two = await pair()
        for garbage in (b"GET / HTTP/1.1\r\n\r\n", MAGIC + b"\xff" * 3000, b"\0" * 100):
            stranger = await RawDialer.dial(one.port)
            stranger.writer.write(garbage)
            await stranger.closed_by_other_side()
        talker = await RawDialer.accepted(one.port, member_id=3)
        talker.writer.write(encode_frame(FrameType.WELCOME, bytes(26)))
        await talker.closed_by_other_side()
        await wait_until_async(lambda: one.lost == [3])
        assert two.transport.send(1, b"still here")
        await wait_until_async(lambda: one.frames == [(2, b"still here")])

    run(main)


@pytest.mark.parametrize("sent", [b"", encode_hello(hello())[:20]])
def test_an_incomplete_handshake_times_out(sent: bytes) -> None:
    async def main() -> None:
        one = await Member(1, options=steady_options(keepalive_s=0.02, handshake_timeout_s=0.5)).start()
        with kept_events() as logs:
            caller = await RawDialer.dial(one.port)
            caller.writer.write(sent)
            await caller.closed_by_other_side()
        assert [entry["reason"] for entry in logs] == ["handshake timed out"]

    run(main)


def test_a_listener_that_never_answers_is_dialled_again() -> None:
    async def main() -> None:
        answerer = RawListener(welcome=False)
        port = await answerer.start()
        one = (await Member(1, options=steady_options(handshake_timeout_s=0.3)).start()).knows(2, port)
        await wait_until_async(lambda: len(answerer.greetings) >= 3)
        assert one.peer(2).last_error == "handshake timed out"
        assert one.connected == one.lost == []

    run(main)


def test_a_listener_with_the_wrong_member_id_is_not_connected() -> None:
    async def main() -> None:
        two = await Member(2).start()
        one = (await Member(1, options=steady_options(refused_retry_min_s=0.01)).start()).knows(3, two.port)
        await wait_until_async(lambda: "looked for member 0000000000000003" in (one.peer(3).last_error or ""))
        assert one.connected == []

    run(main)


def test_unauthenticated_connections_are_bounded_by_dropping_the_oldest() -> None:
    async def main() -> None:
        one = await Member(1, options=steady_options(handshake_timeout_s=NEVER_S, max_unauthenticated=3)).start()
        strangers = [await RawDialer.dial(one.port) for _ in range(4)]
        await strangers[0].closed_by_other_side()
        await RawDialer.accepted(one.port)
        await strangers[1].closed_by_other_side()
        await wait_until_async(lambda: len(one.transport._links) == 3)

    run(main)


def test_the_receiver_of_a_long_frame_sends_unsolicited_pongs() -> None:
    """The sender's pings are queued behind the frame, so it would otherwise time out."""

    async def main() -> None:
        one = await Member(1, options=steady_options(keepalive_s=0.02)).start()
        caller = await RawDialer.accepted(one.port)
        caller.writer.write(encode_frame(FrameType.DATA, bytes(100_000))[:50_000])
        assert await caller.read_frame() == (FrameType.PONG, bytes(8))

    run(main)

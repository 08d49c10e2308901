"""The peer transport checks identities in both directions, and passes no frame before admission."""

import asyncio

import pytest
from peer_members import Member, RawDialer, RawListener, fully_connected, run, steady_options

from plasmacloud.base.logging import kept_events
from plasmacloud.base.process import free_ports
from plasmacloud.rpc.peer.frames import FrameType
from plasmacloud.rpc.peer.log_filter import DuplicateMemberDetector
from plasmacloud.rpc.peer.wire import (
    PROTOCOL_VERSION,
    PeerClaim,
    PeerRefusal,
    RefusalCode,
    Welcome,
    decode_refusal,
    encode_frame,
    encode_refusal,
    encode_welcome,
)
from support.wait import wait_until_async

NEVER_S = 3600.0
AMNESIA_REFUSAL = PeerRefusal(RefusalCode.AMNESIA, "it forgot")


class FakeJudge:
    """An admission callback that returns a preset verdict and records the claims."""

    def __init__(self, verdict: "PeerRefusal | asyncio.Future[None] | None" = None) -> None:
        self.verdict = verdict
        self.claims: list[PeerClaim] = []

    def __call__(self, claim: PeerClaim) -> "PeerRefusal | asyncio.Future[None] | None":
        self.claims.append(claim)
        return self.verdict


def test_both_sides_check_the_identity_of_the_other() -> None:
    async def main() -> None:
        judges = {1: FakeJudge(), 2: FakeJudge()}
        one = await Member(1, store_id=11, incarnation=101, earlier=(100, 99), judge=judges[1]).start()
        two = await Member(2, store_id=22, incarnation=202, judge=judges[2]).start()
        one.knows(2, two.port)
        await wait_until_async(lambda: one.peer(2).connected)
        assert judges[1].claims == [PeerClaim(2, 22, 202)]
        assert judges[2].claims == [PeerClaim(1, 11, 101, (100, 99))]

    run(main)


def test_a_refused_dialer_gets_a_refusal_and_its_frames_are_dropped() -> None:
    async def main() -> None:
        one = await Member(1, judge=FakeJudge(AMNESIA_REFUSAL)).start()
        caller = await RawDialer.greet(one.port)
        caller.writer.write(encode_frame(FrameType.DATA, b"vote"))
        kind, payload = await caller.read_frame()
        assert (kind, decode_refusal(payload)) == (FrameType.REFUSAL, AMNESIA_REFUSAL)
        await caller.closed_by_other_side()
        assert one.frames == one.lost == []

    run(main)


def test_a_refused_listener_gets_a_refusal_and_no_frames() -> None:
    """The dialer can still refuse after it has received a WELCOME."""

    async def main() -> None:
        answerer = RawListener()
        one = (await Member(1, judge=FakeJudge(AMNESIA_REFUSAL)).start()).knows(2, await answerer.start())
        # until then, the answerer itself reads from the stream
        await wait_until_async(lambda: len(answerer.greetings) == 1)
        kind, payload = await answerer.callers[0].read_frame()
        assert (kind, decode_refusal(payload)) == (FrameType.REFUSAL, AMNESIA_REFUSAL)
        await answerer.callers[0].closed_by_other_side()
        assert not one.transport.send(2, b"x")
        assert one.connected == one.lost == []
        await wait_until_async(lambda: one.peer(2).last_error == "refused: it forgot")

    run(main)


@pytest.mark.parametrize("refusing_dials", [True, False])
def test_a_refused_member_is_notified_regardless_of_which_side_dialled(refusing_dials: bool) -> None:
    async def main() -> None:
        refused: list[tuple[int, PeerRefusal]] = []
        one = await Member(1, judge=FakeJudge(AMNESIA_REFUSAL)).start()
        two = await Member(2, on_refused=lambda member, refusal: refused.append((member, refusal))).start()
        if refusing_dials:
            one.knows(2, two.port)
        else:
            two.knows(1, one.port)
        await wait_until_async(lambda: refused == [(1, AMNESIA_REFUSAL)])
        assert one.frames == two.frames == one.connected == two.connected == []

    run(main)


@pytest.mark.parametrize("code", sorted(set(RefusalCode) - {RefusalCode.AMNESIA, RefusalCode.REMOVED}))
def test_refusals_unrelated_to_the_members_identity_are_not_fatal(code: RefusalCode) -> None:
    """A wrong address or protocol version must not stop the member."""

    async def main() -> None:
        refused: list[int] = []
        one = await Member(1, judge=FakeJudge(PeerRefusal(code, "no"))).start()
        two = await Member(2, on_refused=lambda member, _: refused.append(member)).start()
        two.knows(1, one.port)
        await wait_until_async(lambda: two.peer(1).last_error == "refused: no")
        assert refused == []

    run(main)


def test_a_removed_member_gets_a_fatal_refusal() -> None:
    async def main() -> None:
        refused: list[RefusalCode] = []
        one = await Member(1).start()
        one.transport.remove_peer(2)
        two = await Member(2, on_refused=lambda _, refusal: refused.append(refusal.code)).start()
        two.knows(1, one.port)
        await wait_until_async(lambda: refused == [RefusalCode.REMOVED])

    run(main)


def test_a_peer_is_admitted_only_after_its_identity_is_saved() -> None:
    async def main() -> None:
        fake_judge = FakeJudge(asyncio.get_running_loop().create_future())
        one = await Member(1, judge=fake_judge).start()
        two = await Member(2).start()
        one.knows(2, two.port)
        two.knows(1, one.port)
        await wait_until_async(lambda: len(fake_judge.claims) == 2)
        assert one.connected == two.connected == []
        assert isinstance(fake_judge.verdict, asyncio.Future)
        fake_judge.verdict.set_result(None)
        await wait_until_async(lambda: fully_connected(one, 2) and fully_connected(two, 1))

    run(main)


def test_a_peer_whose_identity_cannot_be_saved_is_not_admitted() -> None:
    async def main() -> None:
        fake_judge = FakeJudge(asyncio.get_running_loop().create_future())
        one = await Member(1, judge=fake_judge).start()
        caller = await RawDialer.greet(one.port)
        await wait_until_async(lambda: len(fake_judge.claims) == 1)
        assert isinstance(fake_judge.verdict, asyncio.Future)
        fake_judge.verdict.set_exception(OSError("full"))
        await caller.closed_by_other_side()
        assert one.lost == []

    run(main)


def test_a_peer_that_sends_before_admission_is_disconnected() -> None:
    async def main() -> None:
        fake_judge = FakeJudge(asyncio.get_running_loop().create_future())
        one = await Member(1, judge=fake_judge).start()
        caller = await RawDialer.greet(one.port)
        await wait_until_async(lambda: len(fake_judge.claims) == 1)
        caller.writer.write(encode_frame(FrameType.DATA, b"vote"))
        await caller.closed_by_other_side()
        assert isinstance(fake_judge.verdict, asyncio.Future)
        fake_judge.verdict.set_result(None)  # too late
        await wait_until_async(lambda: not one.transport._links)
        assert one.frames == one.lost == []

    run(main)


# Settling


async def settling(one: Member, answerer: RawListener) -> RawDialer:
    """Start a member that knows member 2, which answers at once, and member 3, which does not. Returns the caller."""
    one.knows(2, (await started(2)).port)
    one.knows(3, await answerer.start())
    await one.start()
    caller = await RawDialer.accepted(one.port, member_id=4)
    await wait_until_async(lambda: len(answerer.greetings) == 1)
    return caller


async def started(member_id: int) -> Member:
    return await Member(member_id).start()


def test_no_frame_passes_before_every_peer_has_given_its_verdict() -> None:
    async def main() -> None:
        answerer = RawListener(welcome=False)
        one = Member(
            1, options=steady_options(settle_s=NEVER_S, handshake_timeout_s=NEVER_S, keepalive_s=0.02, dead_after_s=1.0)
        )
        caller = await settling(one, answerer)
        caller.writer.write(encode_frame(FrameType.DATA, b"early"))
        await wait_until_async(lambda: len(one.transport._admission._held) == 2)
        held_at = asyncio.get_running_loop().time()
        # longer than a silent connection lives
        await wait_until_async(lambda: one.transport._ticked_at > held_at + 1.1)
        assert one.frames == one.connected == one.lost == []
        assert not one.transport.send(2, b"x")
        answerer.callers[0].writer.write(encode_welcome(Welcome(PROTOCOL_VERSION, 0xC1, 3, 9)))
        await wait_until_async(lambda: one.frames == [(4, b"early")])
        await wait_until_async(lambda: sorted(one.connected) == [2, 3])
        assert one.lost == []

    run(main)


def test_a_refusal_by_one_peer_arrives_before_any_other_peer_is_connected() -> None:
    async def main() -> None:
        answerer = RawListener(welcome=False)
        seen_by_then: list[list[int]] = []
        one = Member(
            1,
            options=steady_options(settle_s=NEVER_S, handshake_timeout_s=NEVER_S),
            on_refused=lambda _member, _refusal: seen_by_then.append(list(one.connected)),
        )
        await settling(one, answerer)
        answerer.callers[0].writer.write(encode_refusal(AMNESIA_REFUSAL))
        await wait_until_async(lambda: seen_by_then == [[]])

    run(main)


def test_startup_waits_for_a_silent_peer_only_until_the_settle_timeout() -> None:
    async def main() -> None:
        one = Member(1, options=steady_options(settle_s=0.05))
        caller = await settling(one, RawListener(welcome=False))
        caller.writer.write(encode_frame(FrameType.DATA, b"x"))
        await wait_until_async(lambda: one.connected == [2] and one.frames == [(4, b"x")])

    run(main)


def test_startup_does_not_wait_for_a_peer_that_is_down() -> None:
    async def main() -> None:
        two = await started(2)
        one = (
            Member(1, options=steady_options(settle_s=NEVER_S, handshake_timeout_s=NEVER_S))
            .knows(2, two.port)
            .knows(3, free_ports(1)[0])
        )
        await one.start()
        await wait_until_async(lambda: one.connected == [2])

    run(main)


def test_members_that_start_together_do_not_deadlock() -> None:
    async def main() -> None:
        ports = free_ports(3)
        members = [Member(n, options=steady_options(settle_s=NEVER_S, handshake_timeout_s=NEVER_S)) for n in (1, 2, 3)]
        for n, member in enumerate(members):
            for other in range(3):
                if other != n:
                    member.knows(other + 1, ports[other])
        await asyncio.gather(*(member.start(port) for member, port in zip(members, ports, strict=True)))
        await wait_until_async(
            lambda: all(fully_connected(m, n + 1) for i, m in enumerate(members) for n in range(3) if n != i)
        )

    run(main)


def test_a_peer_lost_or_removed_before_admission_is_not_reported() -> None:
    async def main() -> None:
        answerer = RawListener(welcome=False)
        one = Member(1, options=steady_options(settle_s=NEVER_S, handshake_timeout_s=NEVER_S))
        caller = await settling(one, answerer)
        await wait_until_async(lambda: len(one.transport._admission._held) == 2)
        one.transport.remove_peer(2)
        await caller.close()
        one.transport.remove_peer(3)  # nobody is awaited any more
        await wait_until_async(lambda: not one.transport._links)
        assert one.connected == [], "neither of them was ever announced"
        assert one.frames == []

    run(main)


# Two processes, one name


def test_two_processes_with_one_member_id_cause_one_warning() -> None:
    async def main() -> None:
        one = await Member(1).start()
        with kept_events() as logs:
            for turn in range(6):
                await RawDialer.accepted(one.port, incarnation=5 + turn % 2)
        warnings = [entry for entry in logs if "two running processes" in entry["event"]]
        assert [entry["member"] for entry in warnings] == [f"{2:016x}"]

    run(main)


def test_restarts_are_not_mistaken_for_two_processes() -> None:
    takeovers = DuplicateMemberDetector()
    assert not any(takeovers.replaced(2, life, life + 1) for life in range(100))
    assert takeovers.replaced(2, 100, 99)
    assert not takeovers.replaced(2, 99, 100), "once is enough"

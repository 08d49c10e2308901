"""The switch's MAC learning and forwarding."""

from hypothesis import given
from hypothesis import strategies as st

from plasmacloud.vmc.network.forwarding import GUEST_ADDRESSES, Segment

EVERYBODY = b"\xff" * 6


class Port:
    def __init__(self, name: str, *, to_host: bool = False) -> None:
        self.name, self.to_host = name, to_host

    def __repr__(self) -> str:
        return self.name


A, B, H2, H3 = Port("a"), Port("b"), Port("h2", to_host=True), Port("h3", to_host=True)


def address(of: int) -> bytes:
    return b"\x52\x54" + of.to_bytes(4)


def frame(to: bytes | int, sender: int) -> bytes:
    return (to if isinstance(to, bytes) else address(to)) + address(sender) + b"\x08\x00"


def segment() -> Segment[Port]:
    made: Segment[Port] = Segment()
    made.ports |= {A, B, H2, H3}
    return made


def test_a_frame_for_a_learned_address_goes_only_to_its_port() -> None:
    lan = segment()
    assert set(lan.route(frame(2, sender=1), A)) == {B, H2, H3}, "nobody knows where 2 is"
    assert lan.route(frame(1, sender=2), H2) == (A,)
    assert lan.route(frame(2, sender=1), A) == (H2,)
    assert set(lan.route(frame(EVERYBODY, sender=1), A)) == {B, H2, H3}


def test_a_moved_guest_is_relearned_from_its_first_frame() -> None:
    lan = segment()
    lan.route(frame(1, sender=2), H2)
    lan.route(frame(EVERYBODY, sender=2), H3)
    assert lan.route(frame(2, sender=1), A) == (H3,)


def test_frames_for_addresses_of_a_removed_port_are_flooded() -> None:
    lan = segment()
    lan.route(frame(1, sender=2), H2)
    lan.remove(H2)
    assert set(lan.route(frame(2, sender=1), A)) == {B, H3}


@given(st.lists(st.tuples(st.sampled_from([A, B, H2, H3]), st.integers(0, 5), st.integers(0, 5)), max_size=30))
def test_frames_never_loop(frames: list[tuple[Port, int, int]]) -> None:
    """No frame returns to its source port, and none is relayed between two hosts."""
    lan = segment()
    for source, to, sender in frames:
        ports = lan.route(frame(to, sender=sender), source)
        assert source not in ports
        assert not (source.to_host and any(port.to_host for port in ports))


def test_a_guest_that_invents_addresses_cannot_fill_the_table() -> None:
    lan = segment()
    for sender in range(10_000):
        lan.route(frame(EVERYBODY, sender=sender), A)
    lan.route(frame(EVERYBODY, sender=20_000), B)
    assert lan.route(frame(20_000, sender=30_000), H2) == (B,)
    known = [lan.route(frame(sender, sender=30_000), H2) == (A,) for sender in range(10_000)]
    assert sum(known) == GUEST_ADDRESSES

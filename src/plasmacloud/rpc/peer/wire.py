"""The peer protocol between cluster members: encoding and handshake decisions, without I/O or clocks.

A member that wants to send opens a TCP connection, writes eight magic bytes and a HELLO; the other side answers
WELCOME or REFUSAL and, after a WELCOME, only listens and answers pings. Everything is a frame (little endian)::

    u32 size     length of the payload
    u8  type     FrameType
    ... payload

Which frames may come next is a table per side and phase (`LISTENER_GREETING` …); a frame that is not in the table, or
too long for it, is refused when its header is read, before anything is buffered for it. Payloads::

    HELLO    u16 version_min  u16 version_max  u64 cluster  u64 member  u64 incarnation  u64 receiver  u8 len  name
             u64 store id  u8 count  count times u64 earlier incarnation, newest first      (since version 2)
             u8 len  address, where the caller can be dialled; may be missing
             the caller's release information; may be missing (`release`)
    WELCOME  u16 version  u64 cluster  u64 member  u64 incarnation
             u64 store id  u8 count  count times u64 earlier incarnation, newest first      (since version 2)
             the member's release information; may be missing
    REFUSAL  u8 code  reason (UTF-8)
    DATA     what the sender passed
    PING     u64 of the sender's choice        PONG  the same u64; 0: "no ping, but your bytes are arriving"

The layouts of HELLO, WELCOME and REFUSAL stay as they are in every version, so that any two versions can tell each
other why they disagree; bytes after the known fields are ignored. DATA carries no checksum: the log records inside
have their own.

Both sides validate the handshake: the listener answers an unacceptable HELLO with a REFUSAL, and the dialler does the
same for a WELCOME. In either case no DATA frame has passed.
"""

import struct
from enum import IntEnum

import msgspec

from plasmacloud.rpc.peer.frames import FRAME_HEADER, MAGIC, Expected, FrameType, PeerProtocolError
from plasmacloud.rpc.peer.release import Release, decode_release

PROTOCOL_VERSION = 3
"""The peer protocol version.

Version 2 adds the data directory's ``store_id`` and the earlier incarnations to the handshake. Version 3 has the same
frames, but their payloads may contain leases, which version 2 members do not understand (`cluster_version`).
"""
MAX_NAME_BYTES = 255
MAX_REASON_BYTES = 1024
MAX_GREETING_BYTES = 2048
MAX_EARLIER = 200
"""The number of earlier incarnations that fit into a handshake. Older ones are omitted."""
MAX_DATA_BYTES = 128 * 1024 * 1024

_HELLO = struct.Struct("<HHQQQQB")
_WELCOME = struct.Struct("<HQQQ")
_HISTORY = struct.Struct("<QB")
_HISTORY_SINCE = 2
_STAMP = struct.Struct("<Q")


class RefusalCode(IntEnum):
    """Why a HELLO or a WELCOME was not accepted."""

    OTHER = 0  # a code from a newer version
    VERSION = 1
    CLUSTER = 2
    RECEIVER = 3  # the sender dialled a different member ID
    SENDER = 4  # the sender's member ID is zero or our own
    REMOVED = 5  # the sender is no longer a member
    AMNESIA = 6  # the sender's disk has lost state that this member remembers
    CERTIFICATE = 7  # the sender's certificate does not match its claimed identity


FINAL = frozenset({RefusalCode.REMOVED, RefusalCode.AMNESIA})
"""Refusals that disqualify the sender itself: it must stop taking part in the cluster altogether."""


LISTENER_GREETING: Expected = {FrameType.HELLO: (_HELLO.size, MAX_GREETING_BYTES)}
DIALER_GREETING: Expected = {
    FrameType.WELCOME: (_WELCOME.size, MAX_GREETING_BYTES),
    FrameType.REFUSAL: (1, MAX_GREETING_BYTES),
}
NOTHING: Expected = {}  # while a handshake is being validated
DIALER_OPEN: Expected = {FrameType.PONG: (_STAMP.size, _STAMP.size)}


def listener_open(max_data_bytes: int) -> Expected:
    """Return the frames that a listener accepts after its WELCOME."""
    return {
        FrameType.DATA: (0, max_data_bytes),
        FrameType.PING: (_STAMP.size, _STAMP.size),
        FrameType.REFUSAL: (1, MAX_GREETING_BYTES),  # the dialler does not accept our WELCOME
    }


class PeerClaim(msgspec.Struct, frozen=True):
    """The identity that a peer claims, to be checked by a `PeerValidator`."""

    member_id: int
    store_id: int  # drawn at random when its data directory was made
    incarnation: int  # increases with each start from the same data directory
    earlier: tuple[int, ...] = ()  # earlier incarnations recorded on its disk, newest first
    certified: str = ""  # the name in its certificate; empty without TLS


class Hello(msgspec.Struct, frozen=True):
    """The first frame on a connection, which identifies the caller, its cluster and the intended receiver."""

    version_min: int
    version_max: int
    cluster_id: int
    member_id: int
    incarnation: int  # unique to each process start
    receiver_id: int
    name: str = ""  # with TLS the one on its certificate; without, for log lines only
    store_id: int = 0
    earlier: tuple[int, ...] = ()
    address: str = ""  # host:port where the caller listens; empty if not advertised
    release: Release | None = None

    @property
    def claim(self) -> PeerClaim:
        """The caller's claimed identity."""
        return PeerClaim(self.member_id, self.store_id, self.incarnation, self.earlier)


class Welcome(msgspec.Struct, frozen=True):
    """The response that accepts a connection."""

    version: int
    cluster_id: int
    member_id: int
    incarnation: int
    store_id: int = 0
    earlier: tuple[int, ...] = ()
    release: Release | None = None

    @property
    def claim(self) -> PeerClaim:
        """The responder's claimed identity."""
        return PeerClaim(self.member_id, self.store_id, self.incarnation, self.earlier)


class PeerRefusal(msgspec.Struct, frozen=True):
    """The response that rejects a connection, with a reason for the operator."""

    code: RefusalCode
    reason: str


def encode_frame(kind: FrameType, payload: bytes) -> bytes:
    return FRAME_HEADER.pack(len(payload), kind) + payload


def encode_hello(hello: Hello) -> bytes:
    name = _clip(hello.name, MAX_NAME_BYTES)
    fixed = _HELLO.pack(
        hello.version_min,
        hello.version_max,
        hello.cluster_id,
        hello.member_id,
        hello.incarnation,
        hello.receiver_id,
        len(name),
    )
    payload = fixed + name + _encode_history(hello.store_id, hello.earlier)
    address = hello.address.encode(errors="replace")
    release = b"" if hello.release is None else hello.release.encode()
    if len(address) > 255 or len(payload) + 1 + len(address) + len(release) > MAX_GREETING_BYTES:
        address = b""
    if address or release:
        payload += bytes([len(address)]) + address + release
    return MAGIC + encode_frame(FrameType.HELLO, payload)


def decode_hello(payload: bytes) -> Hello:
    """Decode a HELLO payload. Raises `PeerProtocolError` if it is malformed."""
    if len(payload) < _HELLO.size:
        raise PeerProtocolError("HELLO is truncated")
    version_min, version_max, cluster_id, member_id, incarnation, receiver_id, name_bytes = _HELLO.unpack_from(payload)
    name = payload[_HELLO.size : _HELLO.size + name_bytes]
    if len(name) < name_bytes:
        raise PeerProtocolError("HELLO is truncated inside the name")
    if not 0 < version_min <= version_max:
        raise PeerProtocolError(f"HELLO has the invalid version range {version_min} to {version_max}")
    history_at = _HELLO.size + name_bytes
    store_id, earlier = _decode_history("HELLO", payload, history_at, version_max)
    address, release = "", None
    if version_max >= _HISTORY_SINCE:
        address_at = history_at + _HISTORY.size + 8 * len(earlier)
        address = _decode_address(payload, address_at)
        release = decode_release(payload, address_at + 1 + sum(payload[address_at : address_at + 1]))
    return Hello(
        version_min,
        version_max,
        cluster_id,
        member_id,
        incarnation,
        receiver_id,
        _printable(name),
        store_id,
        earlier,
        address,
        release,
    )


def _decode_address(payload: bytes, at: int) -> str:
    if at >= len(payload) or len(payload) < at + 1 + payload[at]:
        return ""
    return _printable(payload[at + 1 : at + 1 + payload[at]])


def _encode_history(store_id: int, earlier: tuple[int, ...]) -> bytes:
    listed = earlier[:MAX_EARLIER]
    return _HISTORY.pack(store_id, len(listed)) + struct.pack(f"<{len(listed)}Q", *listed)


def _decode_history(what: str, payload: bytes, at: int, version: int) -> tuple[int, tuple[int, ...]]:
    if version < _HISTORY_SINCE:
        return 0, ()
    if len(payload) >= at + _HISTORY.size:
        store_id, count = _HISTORY.unpack_from(payload, at)
        if len(payload) >= at + _HISTORY.size + 8 * count:
            return store_id, struct.unpack_from(f"<{count}Q", payload, at + _HISTORY.size)
    raise PeerProtocolError(f"{what} is truncated after the fields of version 1")


def encode_welcome(welcome: Welcome) -> bytes:
    payload = _WELCOME.pack(welcome.version, welcome.cluster_id, welcome.member_id, welcome.incarnation)
    payload += _encode_history(welcome.store_id, welcome.earlier)
    if welcome.release is not None:
        payload += welcome.release.encode()
    return encode_frame(FrameType.WELCOME, payload)


def decode_welcome(payload: bytes) -> Welcome:
    """Decode a WELCOME payload. Raises `PeerProtocolError` if it is malformed."""
    if len(payload) < _WELCOME.size:
        raise PeerProtocolError("WELCOME is truncated")
    version, cluster_id, member_id, incarnation = _WELCOME.unpack_from(payload)
    store_id, earlier = _decode_history("WELCOME", payload, _WELCOME.size, version)
    release = None
    if version >= _HISTORY_SINCE:
        release = decode_release(payload, _WELCOME.size + _HISTORY.size + 8 * len(earlier))
    return Welcome(version, cluster_id, member_id, incarnation, store_id, earlier, release)


def encode_refusal(refusal: PeerRefusal) -> bytes:
    return encode_frame(FrameType.REFUSAL, bytes([refusal.code]) + _clip(refusal.reason, MAX_REASON_BYTES))


def decode_refusal(payload: bytes) -> PeerRefusal:
    """Decode a REFUSAL payload. Raises `PeerProtocolError` if it is empty."""
    if not payload:
        raise PeerProtocolError("REFUSAL is empty")
    code = RefusalCode(payload[0]) if payload[0] <= max(RefusalCode) else RefusalCode.OTHER
    return PeerRefusal(code, _printable(payload[1:]))


def encode_stamp(kind: FrameType, stamp: int) -> bytes:
    assert kind in (FrameType.PING, FrameType.PONG)
    return encode_frame(kind, _STAMP.pack(stamp))


def decode_stamp(payload: bytes) -> int:
    """Decode a PING or PONG payload, whose length the parser has already checked."""
    (stamp,) = _STAMP.unpack(payload)
    assert isinstance(stamp, int)
    return stamp


def _printable(text: bytes) -> str:
    """Decode untrusted text so that it is safe to show on a terminal."""
    return "".join(c if c.isprintable() else "?" for c in text.decode(errors="replace"))


def _clip(text: str, limit_bytes: int) -> bytes:
    """Encode as UTF-8, truncated to ``limit_bytes`` at a character boundary."""
    return text.encode(errors="replace")[:limit_bytes].decode(errors="ignore").encode()


class Identity(msgspec.Struct, frozen=True, kw_only=True):
    """The local member's identity in the handshake."""

    cluster_id: int
    member_id: int
    incarnation: int
    version_min: int
    version_max: int
    name: str = ""
    store_id: int = 0
    earlier: tuple[int, ...] = ()
    address: str = ""
    release: Release | None = None

    def hello_to(self, receiver_id: int) -> Hello:
        return Hello(
            version_min=self.version_min,
            version_max=self.version_max,
            cluster_id=self.cluster_id,
            member_id=self.member_id,
            incarnation=self.incarnation,
            receiver_id=receiver_id,
            name=self.name,
            store_id=self.store_id,
            earlier=self.earlier,
            address=self.address,
            release=self.release,
        )

    def judge_hello(self, hello: Hello, *, sender_removed: bool = False) -> Welcome | PeerRefusal:
        """Accept a caller with the highest common protocol version, or return a refusal."""
        version = min(self.version_max, hello.version_max)
        if version < max(self.version_min, hello.version_min):
            return PeerRefusal(RefusalCode.VERSION, self._no_common_version(hello))
        if hello.cluster_id != self.cluster_id:
            return PeerRefusal(
                RefusalCode.CLUSTER,
                f"this is cluster {self.cluster_id:016x}, the caller belongs to cluster {hello.cluster_id:016x}",
            )
        if hello.receiver_id != self.member_id:
            return PeerRefusal(
                RefusalCode.RECEIVER,
                f"this is member {self.member_id:016x}, the caller looked for member {hello.receiver_id:016x}",
            )
        if hello.member_id in (0, self.member_id):
            return PeerRefusal(
                RefusalCode.SENDER, f"the caller claims the invalid or duplicate member ID {hello.member_id:016x}"
            )
        if sender_removed:
            return PeerRefusal(RefusalCode.REMOVED, f"member {hello.member_id:016x} was removed from the cluster")
        refusal = self.judge_founding(hello.release)
        if refusal is not None:
            return refusal
        return Welcome(
            version, self.cluster_id, self.member_id, self.incarnation, self.store_id, self.earlier, self.release
        )

    def judge_founding(self, other: Release | None) -> PeerRefusal | None:
        """Return a refusal if the peer's cluster was bootstrapped with a different version, otherwise None.

        An initial member that first starts after the others were upgraded bootstraps a different cluster, although the
        member list is the same.
        """
        founding = (self.release.founding if self.release else 0, other.founding if other else 0)
        if 0 in founding or founding[0] == founding[1]:
            return None
        return PeerRefusal(
            RefusalCode.CLUSTER,
            f"the two members' clusters were founded with different versions ({founding[0]} and {founding[1]}); an "
            "initial member that first starts after an upgrade has to join: remove it from the cluster, then start it "
            "with an empty --data-dir and --join",
        )

    def _no_common_version(self, hello: Hello) -> str:
        spoken = (
            f"this member speaks protocol versions {self.version_min} to {self.version_max}, the caller speaks "
            f"{hello.version_min} to {hello.version_max}"
        )
        if hello.version_max < self.version_min:
            return (
                f"the caller's plasmacloud is too old for this cluster: start it with the version that the other "
                f"members run ({spoken})"
            )
        return (
            "the called member's plasmacloud is too old for the caller's cluster: upgrade it to the version that the "
            f"other members run ({spoken})"
        )

    def check_welcome(self, welcome: Welcome, expected_member: int) -> None:
        """Raise `PeerProtocolError` if the WELCOME has the wrong cluster, member or protocol version."""
        if (
            welcome.cluster_id != self.cluster_id
            or welcome.member_id != expected_member
            or not self.version_min <= welcome.version <= self.version_max
        ):
            raise PeerProtocolError(
                f"WELCOME of member {welcome.member_id:016x} in cluster {welcome.cluster_id:016x} with version "
                f"{welcome.version}, expected member {expected_member:016x} in cluster {self.cluster_id:016x}"
            )

"""The protocol between agent and keeper, on the Unix socket ``keeper.sock`` in the host's data directory.

Each line is one JSON object. The agent sends an `KeeperRequest`, and the keeper replies to each in turn with an
`Answer` of the same ``id``. It also sends every client a `View`: on connecting, after each change, and in response to
`GetView`. A view holds the complete state, so missing one loses nothing::

    > {"order":"pause","id":7,"vm":"web","generation":3}
    < {"say":"answer","id":7,"refused":""}
    < {"say":"view","incarnation":"…","epoch":1,"may_run":true,"guests":[{"vm":"web","state":"paused",…}]}

A request names the guest's generation, and is refused if the keeper has a different one.
Requests that let a guest run also name the epoch (`keeper.lease_guard`) of the view that they are based on.
"""

from enum import Enum

import msgspec

MAX_REQUEST_BYTES = 1 << 16
MAX_REPLY_BYTES = 1 << 24


class GuestState(Enum):
    """The state of a QEMU process as the keeper knows it."""

    STARTING = "starting"  # the process has begun; the guest has not run yet
    RUNNING = "running"
    PAUSED = "paused"  # paused on request; can be resumed
    BLOCKED = "io-error"  # paused by a disk error; can be resumed
    ENDED = "ended"  # there is no process any more; remembered until `Forget`


class GuestView(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one guest. Times are wall-clock nanoseconds, for display only."""

    vm: str
    uuid: str
    generation: int
    state: GuestState
    pid: int
    started_ns: int
    running_ns: int = 0
    exit_code: int | None = None  # of the process; negative: the signal that ended it
    cause: str = ""  # why QEMU shut down, in its own words, such as "guest-shutdown"
    ordered: bool = False  # its exit was requested
    killed: bool = False  # SIGKILL was sent
    resets: int = 0  # number of guest-initiated reboots
    console_from: int = 0  # where its output begins in the VM's console log
    arrives: bool = False  # started as a migration target
    segment: str = ""  # the network of its NIC; see `VmSpec.segment`


class View(msgspec.Struct, frozen=True, kw_only=True, tag_field="say", tag="view"):
    """The keeper's complete state.

    ``may_run`` means that the host holds its lease. ``since_s`` is when it first got one, on the `boottime_s` clock.
    """

    incarnation: str
    epoch: int
    may_run: bool
    since_s: float = 0.0
    guests: tuple[GuestView, ...] = ()


class Answer(msgspec.Struct, frozen=True, kw_only=True, tag_field="say", tag="answer"):
    """The reply to one request. ``refused`` is the reason for a refusal, or empty if it was accepted."""

    id: int
    refused: str = ""


class _Request(msgspec.Struct, frozen=True, kw_only=True, tag_field="order"):
    id: int


class GetView(_Request, frozen=True, kw_only=True, tag="look"):
    """Request a `View`."""


class Start(_Request, frozen=True, kw_only=True, tag="start"):
    """Start QEMU with this command line, and let the guest run; one that ``arrives`` waits for `Resume`."""

    vm: str
    uuid: str
    generation: int
    epoch: int
    argv: tuple[str, ...]
    environment: dict[str, str] = {}
    console_from: int = 0  # see `GuestView`
    arrives: bool = False
    segment: str = ""


class Pause(_Request, frozen=True, kw_only=True, tag="pause"):
    """Stop the guest's processors."""

    vm: str
    generation: int


class Resume(_Request, frozen=True, kw_only=True, tag="resume"):
    """Resume a guest that was paused on request or by a disk error."""

    vm: str
    generation: int
    epoch: int


class DisconnectDisk(_Request, frozen=True, kw_only=True, tag="hang-up"):
    """Break the guest's disk connections, except the one named ``keep`` (see `qemu.nbd_connection`)."""

    vm: str
    generation: int
    keep: str


class PowerDown(_Request, frozen=True, kw_only=True, tag="power-down"):
    """Press the ACPI power button if the guest has enabled it, and quit QEMU after ``within_s`` seconds."""

    vm: str
    generation: int
    within_s: float


class End(_Request, frozen=True, kw_only=True, tag="end"):
    """Kill the process."""

    vm: str
    generation: int


class Forget(_Request, frozen=True, kw_only=True, tag="forget"):
    """Drop what is remembered of a guest that has ended."""

    vm: str
    generation: int


KeeperRequest = GetView | Start | Pause | Resume | DisconnectDisk | PowerDown | End | Forget

_order_decoder: msgspec.json.Decoder[KeeperRequest] = msgspec.json.Decoder(KeeperRequest)
_reply_decoder: msgspec.json.Decoder[View | Answer] = msgspec.json.Decoder(View | Answer)


def encode(message: KeeperRequest | View | Answer) -> bytes:
    return msgspec.json.encode(message) + b"\n"


def decode_request(line: bytes) -> KeeperRequest:
    """Decode a request. Raises `msgspec.MsgspecError` if it is invalid."""
    return _order_decoder.decode(line)


def decode_reply(line: bytes) -> View | Answer:
    """Decode a message from the keeper. Raises `msgspec.MsgspecError` if it is invalid."""
    return _reply_decoder.decode(line)

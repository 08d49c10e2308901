"""What the agent and the keeper say to each other, over the unix socket ``keeper.sock`` in the host's data directory.

One JSON object a line. The agent sends an `Order`; the keeper answers each with an `Answer` of the same ``id``, in
turn. Besides, it sends a `View` to everybody who is connected: at once, after each change, and when asked by `Look`. A
view is the whole truth, so whoever missed one has missed nothing::

    > {"order":"pause","id":7,"vm":"web","generation":3}
    < {"say":"answer","id":7,"refused":""}
    < {"say":"view","incarnation":"…","epoch":1,"may_run":true,"guests":[{"vm":"web","state":"paused",…}]}

Orders name the generation that they are about; one about another generation than the one that is here is refused.
Orders that let a guest run also name the epoch (`keeper.lease_guard`) of the view that they were decided on.
"""

from enum import Enum

import msgspec

MAX_ORDER_BYTES = 1 << 16
MAX_REPLY_BYTES = 1 << 24


class GuestState(Enum):
    """What the keeper knows of a QEMU process."""

    STARTING = "starting"  # the process has begun; the guest has not run yet
    RUNNING = "running"
    PAUSED = "paused"  # told to stand still; goes on where it was
    BLOCKED = "io-error"  # stands still since its disk failed; goes on where it was
    ENDED = "ended"  # there is no process any more; remembered until `Forget`


class GuestView(msgspec.Struct, frozen=True, kw_only=True):
    """One guest. Times are wall-clock nanoseconds, for people."""

    vm: str
    uuid: str
    generation: int
    state: GuestState
    pid: int
    started_ns: int
    running_ns: int = 0
    exit_code: int | None = None  # of the process; negative: the signal that ended it
    cause: str = ""  # why QEMU shut down, in its own words, such as "guest-shutdown"
    ordered: bool = False  # it was told to end
    killed: bool = False  # it can only be waited for
    resets: int = 0  # how often the guest has started anew by itself
    console_from: int = 0  # where its output begins in the VM's console log
    arrives: bool = False  # it was started to take over the memory of one that runs elsewhere
    segment: str = ""  # what its card is on; see `VmSpec.segment`


class View(msgspec.Struct, frozen=True, kw_only=True, tag_field="say", tag="view"):
    """All that the keeper has. ``may_run``: the host has its lease. ``since_s``: when it got its first one, as
    `boottime_s` counts.
    """

    incarnation: str
    epoch: int
    may_run: bool
    since_s: float = 0.0
    guests: tuple[GuestView, ...] = ()


class Answer(msgspec.Struct, frozen=True, kw_only=True, tag_field="say", tag="answer"):
    """To one order. ``refused`` says why nothing was done; empty: it is done, or under way."""

    id: int
    refused: str = ""


class _Order(msgspec.Struct, frozen=True, kw_only=True, tag_field="order"):
    id: int


class Look(_Order, frozen=True, kw_only=True, tag="look"):
    """Send a view."""


class Start(_Order, frozen=True, kw_only=True, tag="start"):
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


class Pause(_Order, frozen=True, kw_only=True, tag="pause"):
    """Stop the guest's processors."""

    vm: str
    generation: int


class Resume(_Order, frozen=True, kw_only=True, tag="resume"):
    """Let a guest go on that is paused, or whose disk had failed."""

    vm: str
    generation: int
    epoch: int


class HangUp(_Order, frozen=True, kw_only=True, tag="hang-up"):
    """The guest waits no longer for servers that had its disk. ``keep``: the way (`qemu.nbd_connection`) that it may
    use.
    """

    vm: str
    generation: int
    keep: str


class PowerDown(_Order, frozen=True, kw_only=True, tag="power-down"):
    """Press the power button, where the guest listens to it; end what is still there after ``within_s`` seconds."""

    vm: str
    generation: int
    within_s: float


class End(_Order, frozen=True, kw_only=True, tag="end"):
    """Kill the process."""

    vm: str
    generation: int


class Forget(_Order, frozen=True, kw_only=True, tag="forget"):
    """Drop what is remembered of a guest that has ended."""

    vm: str
    generation: int


Order = Look | Start | Pause | Resume | HangUp | PowerDown | End | Forget

_order_decoder: msgspec.json.Decoder[Order] = msgspec.json.Decoder(Order)
_reply_decoder: msgspec.json.Decoder[View | Answer] = msgspec.json.Decoder(View | Answer)


def encode(message: Order | View | Answer) -> bytes:
    """One line."""
    return msgspec.json.encode(message) + b"\n"


def decode_order(line: bytes) -> Order:
    """Raises `msgspec.MsgspecError` for what is no order."""
    return _order_decoder.decode(line)


def decode_reply(line: bytes) -> View | Answer:
    """Raises `msgspec.MsgspecError` for what no keeper says."""
    return _reply_decoder.decode(line)

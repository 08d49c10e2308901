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

import math
from enum import Enum
from typing import Annotated

import msgspec

from plasmacloud.base.failure_timeouts import failure_timeout_s

MAX_REQUEST_BYTES = 1 << 16
MAX_REPLY_BYTES = 1 << 24

DEAD_STATES = ("internal-error", "guest-panicked", "shutdown")
"""QEMU's run states that a guest cannot resume from. The keeper kills such a guest, with the state as its ``cause``."""
HUNG = "hung"
"""The ``cause`` of a guest that was killed because its QEMU had stopped responding."""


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
    arrives: bool = False  # started without its volumes, usually as a migration target
    boots: bool = False  # it `arrives`, but is no migration target
    segment: str = ""  # the network of its NIC; see `VmSpec.segment`
    unconfirmed: bool = False  # it runs on grants or its process is frozen, and it needs `Confirm`
    shutting_down: bool = False  # it has been told to power down, and its time is not over
    missed_shutdown: int = 0  # the `PowerDown.attempt` whose time is over
    stops_with_host: bool = False  # it was powered down at the deadline of the host's stop
    isolated: bool = False  # it ends without its network, and nobody may resume or reconnect it
    qemu: str = ""  # the version of the process
    silent_since_s: float = 0.0  # when QEMU was sent a status query that is now overdue, on the `boottime_s` clock
    interrupted_s: float = 0.0  # on the same clock: since when a lost lease or a disk error has kept it paused
    server_changes: int = 0  # how often `DisconnectDisk` has named another storage server


class View(msgspec.Struct, frozen=True, kw_only=True, tag_field="say", tag="view"):
    """The keeper's complete state.

    ``may_run`` means that the host holds its lease. ``since_s`` is when it first got one, on the `boottime_s` clock.
    ``lease_lost`` means that it has lost its lease, and ``regained_s`` is when it last got a new one after that.
    """

    incarnation: str
    epoch: int
    may_run: bool
    since_s: float = 0.0
    lease_lost: bool = False
    regained_s: float = 0.0
    outage_revision: int = 0  # see `LeaseHolder.outage`
    outage_ended_s: float = 0.0
    lease_ttl_s: int = 0  # of the current lease
    wanted_ttl_s: int = 0
    guests: tuple[GuestView, ...] = ()
    stopping: bool = msgspec.field(default=False, name="waits_for_slow_guests")
    """Whether the host has been told to stop. Under this name, supervisors of all releases give it more time."""

    @property
    def misses_lease(self) -> bool:
        """Whether the host cannot renew a lease that it still needs. A stopping host needs it for its last guest."""
        is_done = self.stopping and all(guest.state is GuestState.ENDED for guest in self.guests)
        return bool(self.since_s) and not (self.may_run or is_done)

    def since_outage_s(self, now_s: float) -> float:
        """Return how long ago the host regained a lost lease: 0 while it is lost, and infinity if it never was."""
        if self.lease_lost:
            return 0.0
        return now_s - self.regained_s if self.regained_s else math.inf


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
    boots: bool = False  # see `GuestView`
    segment: str = ""
    disconnected_nics: tuple[str, ...] = ()  # their links are down before the guest first runs


class Pause(_Request, frozen=True, kw_only=True, tag="pause"):
    """Stop the guest's processors."""

    vm: str
    generation: int


class Resume(_Request, frozen=True, kw_only=True, tag="resume"):
    """Resume a guest that was paused on request or by a disk error."""

    vm: str
    generation: int
    epoch: int


class Confirm(_Request, frozen=True, kw_only=True, tag="confirm"):
    """The guest still belongs to this host, so the lease of ``epoch`` covers it."""

    vm: str
    generation: int
    epoch: int


class UseGrants(_Request, frozen=True, kw_only=True, tag="use-grants"):
    """Name the storage servers to ask for the guest's grants. With ``resume``, grants may also end a pause."""

    vm: str
    generation: int
    servers: tuple[str, ...]
    resume: bool
    stop_timeout_s: float = 0.0
    """The guest's time to shut down if the host stops. Earlier keepers ignore a new field, but not a new request."""


class SetLease(_Request, frozen=True, kw_only=True, tag="set-lease"):
    """Change the TTL of the host's lease, without a gap."""

    ttl_s: Annotated[int, msgspec.Meta(ge=1)]


class PostponeStop(_Request, frozen=True, kw_only=True, tag="postpone-stop"):
    """Make a stopping host wait ``by_s`` seconds from now for its drain. 0 means that the drain is complete."""

    by_s: float


class DisconnectDisk(_Request, frozen=True, kw_only=True, tag="hang-up"):
    """Break the guest's disk connections, except the one named ``keep`` (see `qemu.nbd_connection`)."""

    vm: str
    generation: int
    keep: str


class PowerDown(_Request, frozen=True, kw_only=True, tag="power-down"):
    """Press the ACPI power button for ``within_s`` seconds.

    A guest that is still there then keeps running, and has missed this ``attempt``. Without one, QEMU is made to quit.
    """

    vm: str
    generation: int
    within_s: float
    attempt: int = 0


class End(_Request, frozen=True, kw_only=True, tag="end"):
    """Kill the process. With ``if_silent``, that counts as a crash, and is skipped if QEMU has responded again."""

    vm: str
    generation: int
    if_silent: bool = False


class Forget(_Request, frozen=True, kw_only=True, tag="forget"):
    """Drop what is remembered of a guest that has ended."""

    vm: str
    generation: int


KeeperRequest = (
    GetView
    | Start
    | Pause
    | Resume
    | Confirm
    | UseGrants
    | SetLease
    | PostponeStop
    | DisconnectDisk
    | PowerDown
    | End
    | Forget
)

_order_decoder: msgspec.json.Decoder[KeeperRequest] = msgspec.json.Decoder(KeeperRequest)
_reply_decoder: msgspec.json.Decoder[View | Answer] = msgspec.json.Decoder(View | Answer)


def stop_stall_s() -> float:
    """Return how long a stopping host waits for a drain that makes no progress. It is twice `drain.lapse_s`."""
    return 2 * failure_timeout_s(10.0)


def encode(message: KeeperRequest | View | Answer) -> bytes:
    return msgspec.json.encode(message) + b"\n"


def decode_request(line: bytes) -> KeeperRequest:
    """Decode a request. Raises `msgspec.MsgspecError` if it is invalid."""
    return _order_decoder.decode(line)


def decode_reply(line: bytes) -> View | Answer:
    """Decode a message from the keeper. Raises `msgspec.MsgspecError` if it is invalid."""
    return _reply_decoder.decode(line)

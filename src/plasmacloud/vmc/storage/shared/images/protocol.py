"""The protocol for images, snapshots and reading disks. Each request is one connection to a storage server.

It is deliberately not HTTP, so that no web page can send a request. Requests and responses are lines of JSON. Once an
`ImportImage` is accepted, the image follows in parts, each a four-byte length and the data; a length of 0 ends it. The
server acknowledges each part, so the sender knows its progress and learns of a failure at once. A part of zeros is
sent as its length plus `HOLE`, without data.

`ReadImage`, `ReadSnapshot` and `ReadDisk` open a set of volumes, which the response describes. The client then sends
any number of `ListExtents` and `ReadRange`. The response to the latter is followed by the bytes.
"""

import asyncio
import re
from typing import ClassVar, Final

import msgspec

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.identity.projects import PROJECT_PATTERN
from plasmacloud.vmc.model.bad_blocks import BadBlocks, Resolution
from plasmacloud.vmc.model.scrubs import WalkProgress

PART_BYTES: Final = 1 << 20
HOLE: Final = 1 << 31
CRC_BYTES: Final = 4
"""The length of each block's checksum in a message."""
LINE_BYTES: Final = 1 << 20
READ_BYTES: Final = 4 << 20
"""The limit on the length of a `ReadRange`."""
IMAGE_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}" + f"(?:@(?!default$){PROJECT_PATTERN})?")

Extent = tuple[int, int]
"""The offset and the length of a range of bytes."""


class ImageRefused(PlasmaError):
    """A storage server has refused a request, or cannot be reached."""

    exit_code = ExitCode.NOT_EXECUTED
    kind: ClassVar[str] = ""
    """The name under which the class travels in a response, if clients tell it from other refusals."""


class NoSpace(ImageRefused):
    """The data does not fit on the server's drive."""

    kind = "no-space"


class _FixedRefusal(ImageRefused):
    """A refusal with a fixed ``text``, which release 0.7.0 sends and compares in place of the kind."""

    text: ClassVar[str]

    def __init__(self, message: str = "", *, hint: str | None = None) -> None:
        super().__init__(message or self.text, hint=hint)


class DiskNotHere(_FixedRefusal):
    """The server is not the disk's working primary. The client finds the primary again, and retries."""

    kind = "disk-not-here"
    text = "no server can copy its disk now: the VM has never run, or its second copy is being made"


class DiskTakenAway(_FixedRefusal):
    """A move or a failover has interrupted the request. The client repeats it on the next primary."""

    kind = "disk-taken-away"
    text = "the disk was needed for a move or a failover meanwhile"


class FeederNotNeeded(_FixedRefusal):
    """A live restore does not need this feeder, which is not a failure."""

    kind = "feeder-not-needed"
    text = "the restore has ended, or has another feeder or primary replica"


def refusal_from(kind: str, problem: str, hint: str = "") -> ImageRefused:
    """Return the error that a response describes."""
    fixed = (DiskNotHere, DiskTakenAway, FeederNotNeeded)
    by_kind = {each.kind: each for each in (NoSpace, *fixed)}
    by_text = {each.text: each for each in fixed}
    refusal = by_kind.get(kind, ImageRefused) if kind else by_text.get(problem, ImageRefused)
    return refusal(problem, hint=hint or None)


def kind_of(error: Exception) -> str:
    """Return the ``kind`` of a response that reports this error."""
    return error.kind if isinstance(error, ImageRefused) else ""


class ServerWithoutStore(ImageRefused):
    """A storage server has refused a request because it cannot reach the store. A later attempt may succeed."""


class ImageOutcomeUnknown(ImageRefused):
    """A request has failed at a point where it may already have changed the pool."""

    exit_code = ExitCode.OUTCOME_UNKNOWN


class BadBlock(OSError):
    """A read needs a block of which no available copy is intact. The other blocks can still be read."""


class ImportImage(msgspec.Struct, frozen=True, kw_only=True, tag="import"):
    """A request to import an image. The size and the hexadecimal SHA-256 are verified if they are given."""

    name: str
    size_bytes: int = 0
    sha256: str = ""
    replace: bool = False
    must_boot: bool = True
    """Refuse an image that cannot boot. A restore turns this off, because the data on the disk is still wanted."""
    raw: bool = False
    """The data is a VM's volume, so its format must not be detected."""
    restored: bool = False
    """A backup's checksums show that the data is complete, whatever its partition table says."""
    cloud_init: bool | None = None
    """The `CatalogEntry.cloud_init`. None keeps it, as a restore must."""


class DeleteImage(msgspec.Struct, frozen=True, kw_only=True, tag="delete"):
    """A request to delete an image. Disks that were created from it are not affected."""

    name: str


class ListImages(msgspec.Struct, frozen=True, tag="list"):
    """A request for all images of the server."""


class InspectImage(msgspec.Struct, frozen=True, kw_only=True, tag="inspect-image"):
    """Ask whether a foreign image can be adopted. The response has its size, and the name to store in a spec."""

    name: str


class ReadImage(msgspec.Struct, frozen=True, kw_only=True, tag="read-image"):
    """Open the file of an image as the volume ``""``. With ``version``, only that version is accepted."""

    name: str
    version: str = ""
    can_wait: bool = False
    """Whether a server that is already sending other copies should refuse this one."""


class ReadSnapshot(msgspec.Struct, frozen=True, kw_only=True, tag="read-snapshot"):
    """Open the volumes of a snapshot."""

    id: str


class ReadDisk(msgspec.Struct, frozen=True, kw_only=True, tag="read-disk"):
    """Open a disk on its primary, as of now. The changed extents are those written after the checkpoint ``since``."""

    disk: str
    since: str = ""
    keep_checkpoint: bool = True
    """Whether a later request may name this moment. In Ceph, a checkpoint takes space."""


class SendRounds(msgspec.Struct, frozen=True, kw_only=True, tag="send-rounds"):
    """Open the disk of a VM that is replicated to a second site, on its primary. See `rounds`."""

    vm: str
    disk: str


class ReceiveRounds(msgspec.Struct, frozen=True, kw_only=True, tag="receive-rounds"):
    """Open the disk of a standby with this `SiteLink.term`, on its primary, and replay its journal. See `rounds`."""

    vm: str
    disk: str
    term: str
    promotes: bool = False


class FeedDisk(msgspec.Struct, frozen=True, kw_only=True, tag="feed-disk"):
    """Offer the backup of the live restore ``rollback`` to a disk's primary. See `feeding`."""

    disk: str
    rollback: str
    feeder: str


class TakeSnapshot(msgspec.Struct, frozen=True, kw_only=True, tag="take-snapshot"):
    """A request to the primary of a disk. The fields are those of the snapshot's record.

    The first response confirms that the point in time is fixed. Progress follows, with ``more`` set, until the
    snapshot is stored. If the client disconnects earlier, the snapshot is discarded.
    """

    disk: str
    id: str
    name: str
    description: str = ""
    quiesced: bool = False
    single_use: bool = False


class ImportSnapshot(msgspec.Struct, frozen=True, kw_only=True, tag="import-snapshot"):
    """Receive the files of a snapshot, as any number of `WriteExtents` and then one without extents.

    The client must write the snapshot's record before it disconnects, or the files are deleted.
    """

    id: str
    sizes: dict[str, int]
    data_bytes: int
    token: str = ""
    """Identifies the series of writes. The first response has the ``done_bytes`` of them that the server has."""
    volume_bytes: dict[str, int] = {}
    """The part of ``data_bytes`` in each volume, if it is known."""
    drive_classes: dict[str, str] = {}


class FindUpload(msgspec.Struct, frozen=True, kw_only=True, tag="find-upload"):
    """Ask for the ID under which an interrupted `ImportSnapshot` can be continued."""

    token: str


class WriteExtents(msgspec.Struct, frozen=True, kw_only=True, tag="write"):
    """Extents of an imported volume. Their bytes follow, at most `READ_BYTES` in all."""

    volume: str = ""
    extents: tuple[Extent, ...] = ()
    crcs: tuple[bytes, ...] = ()
    """For each extent of whole blocks, the CRCs that it has in another pool. A built-in pool refuses other data."""


class CheckRollback(msgspec.Struct, frozen=True, kw_only=True, tag="check-rollback"):
    """Ask whether this server has the space to roll its replica back to a snapshot.

    The primary answers with the space that it needs in ``total_bytes``. Secondaries are asked for that ``size_bytes``.
    """

    id: str
    size_bytes: int | None = None
    reports: bool = False
    """Whether the client accepts responses with ``more`` before the result."""


class SaveImage(msgspec.Struct, frozen=True, kw_only=True, tag="save-image"):
    """Make an image of one volume of a snapshot. The server sends its progress with ``more`` set."""

    name: str
    id: str
    volume: str = ""
    replace: bool = False
    cloud_init: bool | None = None


class ListBadBlocks(msgspec.Struct, frozen=True, kw_only=True, tag="bad-blocks"):
    """Ask the primary of a disk for its bad blocks, after it has applied the ``resolution``."""

    disk: str
    resolution: Resolution | None = None
    volume: str = ""
    lacking: dict[int, bytes] = {}
    """The bad blocks of a snapshot or a clone of ``volume``, by number. The response then has only ``originals``."""


class OfferReplica(msgspec.Struct, frozen=True, kw_only=True, tag="offer-replica"):
    """Offer an outdated replica to the disk's primary. A frame answers each response that has a ``wanted`` chunk."""

    disk: str
    server: str


class ScrubVolume(msgspec.Struct, frozen=True, kw_only=True, tag="scrub-volume"):
    """Continue a scrub on a disk's new primary. Each repetition takes one step, until a response has no ``step``."""

    disk: str
    volume: str
    region: int


class ListExtents(msgspec.Struct, frozen=True, kw_only=True, tag="extents"):
    """Ask for the changed extents of an open volume, or for those that may contain anything but zeros."""

    volume: str
    changed: bool = False
    within: Extent | None = None
    """With `Answer.batches`, the server may leave out the extents outside this range."""
    bad: bool = False
    """With `Answer.verifies`: read the data, repair it if possible, and list only the chunks that stay bad."""


class ReadRange(msgspec.Struct, frozen=True, kw_only=True, tag="read"):
    """Ask for bytes of an open volume.

    ``known`` has a `chunks.digest`, or its first half, for each chunk of the data that the client already has. The
    server may leave out the chunks that match, and then lists their indexes in `Answer.omitted`.
    """

    volume: str
    offset: int
    length: int
    known: tuple[bytes, ...] = ()
    further: tuple[Extent, ...] = ()
    """With `Answer.batches`, the bytes of these ranges follow, up to `READ_BYTES` in all."""
    skip_bad: bool = False
    """Send zeros for bad blocks, and list them in `Answer.extents`."""
    with_crcs: bool = False
    """Ask for the `Answer.crcs` of whole blocks. A bad block of an image or a snapshot is then sent, and is no error.

    A disk's bad block stays an error, and its server may answer without CRCs.
    """


class Narrow(msgspec.Struct, frozen=True, kw_only=True, tag="narrow"):
    """Promise to read nothing before ``start`` and, with ``changed``, nothing outside the changed extents.

    The server then keeps no other data that the guest overwrites, and need not list its extents.
    """

    volume: str
    start: int = 0
    changed: bool = False
    kept: tuple[Extent, ...] = ()
    """With `Answer.verifies`, these ranges may be read although they have not changed."""


DISK_CHANGED: Final = "the disk may have changed since it was compared with the backup"
SnapshotRequest = ReadSnapshot | ReadDisk | TakeSnapshot | ImportSnapshot | FindUpload | CheckRollback
SiteRequest = SendRounds | ReceiveRounds
IntegrityRequest = ListBadBlocks | OfferReplica | ScrubVolume
Request = (
    ImportImage
    | DeleteImage
    | ListImages
    | ReadImage
    | SaveImage
    | InspectImage
    | SnapshotRequest
    | SiteRequest
    | IntegrityRequest
    | FeedDisk
)


class ImageInfo(msgspec.Struct, frozen=True, kw_only=True):
    """An image in a listing. ``format`` is ``iso`` or QEMU's name for it, and ``problem`` says why it is unusable."""

    name: str
    format: str = ""
    file_bytes: int = 0
    problem: str = ""
    needs_uefi: bool = False


class Answer(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A response. An empty ``problem`` means that the request succeeded or may continue."""

    problem: str = ""
    kind: str = ""  # of the problem; see `refusal_from`
    hint: str = ""
    store_unavailable: bool = False  # the cause of the problem
    outcome_unknown: bool = False  # the request may have taken effect despite the problem
    images: tuple[ImageInfo, ...] = ()
    more: bool = False  # another response to the same request follows
    narrows: bool = False  # the server accepts `Narrow` for the open volumes
    batches: bool = False  # it also accepts `ListExtents.within` and `ReadRange.further`
    verifies: bool = False  # it also accepts `ListExtents.bad`, `Narrow.kept`, and half digests in `ReadRange.known`
    damaged: tuple[str, ...] = ()  # the open volumes that are known to have lost data
    unverified: tuple[str, ...] = ()  # those with checksums that were derived from their data
    omitted: tuple[int, ...] = ()  # see `ReadRange`
    bad_blocks: BadBlocks | None = None
    originals: dict[int, bytes] = {}
    wanted: tuple[str, int] | None = None  # a volume and a chunk; see `OfferReplica`
    step: WalkProgress | None = None
    crcs: bytes = b""  # see `ReadRange`
    upload: str = ""  # see `FindUpload`
    done_bytes: int = 0
    total_bytes: int = 0
    sizes: dict[str, int] = {}  # of the open volumes
    tracked: tuple[str, ...] = ()  # the volumes whose changed extents are known
    checkpoint: str = ""  # of an open disk: the value of ``since`` that gives the changes after this moment
    extents: tuple[Extent, ...] = ()


def check_image_name(name: str) -> str:
    """Return the name if it is valid for an image, or raise `ImageRefused`."""
    if IMAGE_NAME.fullmatch(name):
        return name
    raise ImageRefused(f"{name!r} is not a valid image name", hint="use up to 63 letters, digits, '.', '_' and '-'")


async def read_line(reader: asyncio.StreamReader, kind: type[msgspec.Struct] | object) -> object:
    """Read the next request or response. Raises `msgspec.MsgspecError`, `ValueError` and `EOFError`."""
    line = await reader.readline()
    if not line.endswith(b"\n"):
        raise EOFError("the connection was closed")
    return msgspec.json.decode(line, type=kind)

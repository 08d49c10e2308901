"""The messages that carry a VM's disk to a second site. `plasmacloud.vmc.sites.transfer` shows their order.

After `SendRounds` or `ReceiveRounds`, a connection carries MessagePack frames, each with a four-byte length. Every
call has one reply, and replies keep the order of the calls. Any failure ends the connection.

Each site upgrades on its own, and the sites may differ by one release.
"""

from typing import Annotated, Final

import msgspec

MAX_FRAME_BYTES: Final = 2 << 20
PART_BYTES: Final = 256 << 10
PAGE_CHUNKS: Final = 2048
"""How many chunks a catch-up compares in one round trip."""
LAST_ROUND: Final = 1
"""Stands for a checkpoint if the source has listed its writes since the standby's last round."""

Count = Annotated[int, msgspec.Meta(ge=0)]
Page = Annotated[list[Count], msgspec.Meta(max_length=PAGE_CHUNKS)]


class Message(msgspec.Struct, frozen=True, tag=True, omit_defaults=True):
    """The base of all calls and replies."""


class Copied(msgspec.Struct, frozen=True):
    """The progress of a first copy: below the chunk ``end``, the volumes were equal at these two checkpoints."""

    end: Count = 0
    source: int = 0
    standby: int = 0
    done_bytes: int = 0  # for display


class Describe(Message, frozen=True):
    """Ask either side for its `Contents`. A standby answers only once its replicas have."""


class Contents(Message, frozen=True):
    """The volumes and the encoded `VmDefinition`. A standby describes its last commit, and has no sizes before it."""

    sizes: dict[str, int] = {}
    definition: bytes = b""
    checkpoints: dict[str, list[int]] = {}
    began_ns: int = 0
    volume_ids: dict[str, str] = {}  # the source's `Copies.volume_ids`
    copied: dict[str, Copied] = {}  # by volume: the standby's unfinished first copies
    point: int = 0  # the standby's last `Round.point`


class Begin(Message, frozen=True):
    """Ask the source for the next `Round`. This confirms that the previous round is committed."""

    checkpoints: dict[str, list[int]] | None = None  # those of the standby, if they have changed
    compare: bool = False  # keep all data of this moment until `End`
    copied: dict[str, Copied] = {}
    point: int = 0  # the standby's `Contents.point`


class Round(Message, frozen=True):
    """One point in time of the source. The volumes in ``catch_up`` are compared."""

    has_writes: bool = False
    catch_up: dict[str, int] = {}  # by volume: `LAST_ROUND`, the last common checkpoint, or 0
    allocated_bytes: int = 0  # of the volumes that are compared completely
    checkpoint: int = 0
    definition: bytes = b""  # empty if it is unchanged
    drained: str = ""  # the term of the switchover for which the guest had stopped before this round
    copied: dict[str, Copied] = {}  # those of `Begin` whose checkpoints the source knows
    point: int = 0  # a random ID


class Read(Message, frozen=True):
    """Ask the source for the next `Part`: of the round's writes or, from now on, of these ``chunks``."""

    volume: str = ""
    chunks: Page = []
    blocks: dict[Count, list[bytes]] = {}  # see `Chunks`
    rest: bool = False  # of the volume's writes since `LAST_ROUND` that lie outside the surveyed chunks


class Part(Message, frozen=True):
    """Compressed writes to one volume. As a call, it asks the standby to store them."""

    volume: str = ""
    data: bytes = b""
    remaining: int = 0  # an estimate of the parts that follow, which is 0 only after the last


class Survey(Message, frozen=True):
    """Ask for the next page of the chunks that were written ``since`` a checkpoint, or that hold data.

    The standby replies with `Chunks`. The source adds the standby's ``chunks`` to its own, and replies with `Digests`.
    """

    volume: str
    since: Count
    start: Count
    chunks: Page = []
    copied: Copied | None = None  # below its end, list only what was written since its checkpoint
    reached: int = 0  # for the standby: the checkpoint of the source that it equals below ``start``


class Chunks(Message, frozen=True):
    chunks: Page = []
    blocks: dict[Count, list[bytes]] = {}  # by differing chunk: the digests of the standby's blocks


class Digests(Message, frozen=True):
    """The hashes of chunks. As a call, it asks the standby for the `Chunks` that differ."""

    volume: str
    digests: dict[Count, bytes]
    allocated: dict[str, Count] = {}  # the bytes that each volume of a catch-up takes at the source


class End(Message, frozen=True):
    """Tell the source that a catch-up or a comparison needs no more data."""


class Commit(Message, frozen=True):
    """Ask the standby to apply the stored parts atomically, and for its new `Contents`."""

    contents: Contents
    checkpoint: int = 0


class Seal(Message, frozen=True):
    """Ask the standby to accept no further round, and for its `Contents`."""


class Done(Message, frozen=True):
    """The reply to a call without a result."""


class Failure(Message, frozen=True):
    problem: str


Call = Describe | Begin | Read | Part | Survey | Digests | End | Commit | Seal
Reply = Contents | Round | Part | Chunks | Digests | Done | Failure

"""The frames between members, by their first byte. What follows belongs to the room that the kind names."""

import struct

RAFT = b"\x00"  # a raft message
COMMANDS = b"\x01"  # a batch of commands for the leader
FLOOR = b"\x02"  # the index up to which every member has the log
CHANGE = b"\x03"  # a batch of one membership command for the leader
SNAPSHOT = b"\x04"  # a frame of a snapshot transfer
LEASE_QUESTIONS = b"\x05"  # about leases, for the leader; only in clusters that have leases
LEASE_ANSWERS = b"\x06"  # and what it says
SPACE = b"\x07"  # what the sender has on its disk (`disk_space.Space`); only in clusters that have leases
ADDRESS = b"\x08"  # where the sender listens, if the cluster looks for it elsewhere; only where there are leases
STATE = b"\x09"  # what the sender's state is like (`hash_votes.Word`); only where there are leases
REBUILD = b"\x0a"  # to the leader: the sender needs a snapshot from this index on in place of its state; likewise

_INDEX = struct.Struct("<Q")


def floor(index: int) -> bytes:
    """A whole frame of the kind `FLOOR`."""
    return FLOOR + _INDEX.pack(index)


def rebuild(index: int) -> bytes:
    """A whole frame of the kind `REBUILD`."""
    return REBUILD + _INDEX.pack(index)


def read_index(frame: bytes) -> int:
    """The index in a frame of the kind `FLOOR` or `REBUILD`. Raises `struct.error` when it is cut short."""
    index: int
    (index,) = _INDEX.unpack_from(frame, 1)
    return index

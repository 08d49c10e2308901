"""The frame types of the peer protocol, identified by the first byte. Each type's handler parses the rest."""

import struct

RAFT = b"\x00"  # a raft message
COMMANDS = b"\x01"  # a batch of commands for the leader
FLOOR = b"\x02"  # the index up to which every member has the log
CHANGE = b"\x03"  # a batch of one membership command for the leader
SNAPSHOT = b"\x04"  # a frame of a snapshot transfer
LEASE_QUERIES = b"\x05"  # lease queries for the leader; cluster version LEASES and later
LEASE_ANSWERS = b"\x06"  # the leader's answers to them
SPACE = b"\x07"  # the sender's disk status (`disk_space.Space`); cluster version LEASES and later
ADDRESS = b"\x08"  # the sender's peer address, if it differs from the registered one; likewise
STATE = b"\x09"  # the sender's state digests (`hash_votes.HashReport`); likewise
REBUILD = b"\x0a"  # asks the leader for a replacement snapshot at this index or later; likewise

_INDEX = struct.Struct("<Q")


def floor(index: int) -> bytes:
    return FLOOR + _INDEX.pack(index)


def rebuild(index: int) -> bytes:
    return REBUILD + _INDEX.pack(index)


def read_index(frame: bytes) -> int:
    """Return the index in a `FLOOR` or `REBUILD` frame. Raises `struct.error` if it is truncated."""
    index: int
    (index,) = _INDEX.unpack_from(frame, 1)
    return index

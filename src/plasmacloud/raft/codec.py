"""Binary encoding of Raft messages.

The layout is little endian: a fixed header, then ``data``, then the entries in their on-disk record format, so that
each entry is encoded only once. Framing (length, handshake, versions) is left to the transport.
"""

import struct

from plasmacloud.base.errors import PlasmaError
from plasmacloud.raft.messages import Message, MessageType
from plasmacloud.raft_storage.entry import CorruptRecord, Entry
from plasmacloud.raft_storage.entry_codec import decode_entry

_HEADER = struct.Struct("<BBQQQQQQQQQII")
_REJECT = 1
_FORCE = 2
_KNOWN_FLAGS = _REJECT | _FORCE
_TYPES: dict[int, MessageType] = {int(kind): kind for kind in MessageType}


class BadMessage(PlasmaError):
    """The bytes are not a complete, valid Raft message."""


def encode_message(message: Message) -> bytes:
    """Encode a message; all numbers must fit 64 bits."""
    entries = message.entries
    data = message.data
    header = _HEADER.pack(
        message.type,
        (_REJECT if message.reject else 0) | (_FORCE if message.force else 0),
        message.to,
        message.sender,
        message.term,
        message.log_term,
        message.index,
        message.commit,
        message.hint_index,
        message.hint_term,
        message.context,
        len(data),
        len(entries),
    )
    if not entries:
        return header + data if data else header
    return b"".join([header, data, *[entry.record for entry in entries]])


def decode_message(buffer: bytes | memoryview) -> Message:
    """Decode one message that fills ``buffer``. Raises `BadMessage` on anything else."""
    if len(buffer) < _HEADER.size:
        raise BadMessage(f"Raft message of {len(buffer)} bytes is shorter than a header")
    kind, flags, to, sender, term, log_term, index, commit, hint_index, hint_term, context, data_bytes, count = (
        _HEADER.unpack_from(buffer)
    )
    message_type = _TYPES.get(kind)
    if message_type is None or flags & ~_KNOWN_FLAGS:
        raise BadMessage(f"unknown Raft message type {kind} or flags {flags:#x}")
    at = _HEADER.size + data_bytes
    if at > len(buffer):
        raise BadMessage(f"Raft message is truncated: its header declares {data_bytes} bytes of data")
    entries: list[Entry] = []
    try:
        for _ in range(count):
            entry, at = decode_entry(buffer, at)
            entries.append(entry)
    except CorruptRecord as error:
        raise BadMessage(f"Raft message contains a corrupt entry: {error}") from error
    if at != len(buffer):
        raise BadMessage(f"Raft message is followed by {len(buffer) - at} stray bytes")
    return Message(
        message_type,
        to,
        sender,
        term,
        log_term,
        index,
        commit,
        hint_index,
        hint_term,
        context,
        bool(flags & _REJECT),
        bool(flags & _FORCE),
        entries,
        bytes(buffer[_HEADER.size : _HEADER.size + data_bytes]),
    )

"""HPACK (RFC 7541): a fast decoder that reports table changes, and a stateless encoder.

The ``hpack`` package's decoder is not used for two reasons. It does not report whether a block changed the dynamic
table, which is needed to cache whole blocks. And it takes 12-17 µs per block instead of about 2 for clients that insert
a field with every request, such as a new ``grpc-timeout``. The static table and Huffman decoding do come from that
package, and the tests compare both decoders on generated blocks.

The encoder never inserts into the peer's table, so encoded blocks are constants that can be prepared and shared.
"""

from collections import deque
from collections.abc import Iterable
from typing import Final

from hpack.exceptions import HPACKDecodingError
from hpack.huffman_table import decode_huffman
from hpack.table import HeaderTable

from plasmacloud.rpc.h2.errors import ConnectionFault, ErrorCode
from plasmacloud.rpc.h2.settings import DEFAULT_TABLE_BYTES

Field = tuple[bytes, bytes]

_STATIC: Final[tuple[Field, ...]] = ((b"", b""), *HeaderTable.STATIC_TABLE)  # index 0 is never looked up
_STATIC_COUNT: Final = len(_STATIC)
_STATIC_FIELDS: Final[dict[Field, int]] = {field: i for i, field in reversed(list(enumerate(_STATIC))) if i}
_STATIC_NAMES: Final[dict[bytes, int]] = {field[0]: i for i, field in reversed(list(enumerate(_STATIC))) if i}
_ENTRY_OVERHEAD: Final = 32
_MAX_HUFFMAN_MEMO: Final = 512
_BOMB_FACTOR: Final = 4


def _fault(message: str) -> ConnectionFault:
    return ConnectionFault(ErrorCode.COMPRESSION_ERROR, message)


class HeaderDecoder:
    """Decodes the header blocks of one direction of one connection, in the order they arrive.

    ``version`` increases whenever the dynamic table changes. Within a version, a block always decodes the same way.
    """

    __slots__ = ("_huffman", "_max_list_bytes", "_max_table_bytes", "_table", "_table_bytes", "version")

    def __init__(self, max_list_bytes: int) -> None:
        self._max_list_bytes = max_list_bytes
        self._max_table_bytes = DEFAULT_TABLE_BYTES
        self._table: deque[Field] = deque()
        self._table_bytes = 0
        self._huffman: dict[bytes, bytes] = {}
        self.version = 0

    def decode(self, block: bytes) -> list[Field] | None:
        """Decode one complete header block. Return None if its fields exceed the list limit.

        An oversized block is still decoded to its end, so that the table stays in sync with the peer's encoder and only
        that request is refused. Raises ConnectionFault with COMPRESSION_ERROR for a malformed block, and with
        ENHANCE_YOUR_CALM for one that expands to several times the limit, which indicates abuse.
        """
        fields: list[Field] = []
        total = 0
        pos = 0
        end = len(block)
        table = self._table
        try:
            while pos < end:
                first = block[pos]
                pos += 1
                if first & 0x80:
                    index = first & 0x7F
                    if index == 0x7F:
                        index, pos = _integer(block, pos, index)
                    if index < _STATIC_COUNT:
                        if not index:
                            raise _fault("index 0 in a header block")
                        field = _STATIC[index]
                    else:
                        field = table[index - _STATIC_COUNT]
                elif first & 0xE0 == 0x20:
                    if fields or total:
                        raise _fault("table size update after a header field")
                    size, pos = _integer(block, pos, 0x1F) if first & 0x1F == 0x1F else (first & 0x1F, pos)
                    self._resize(size)
                    continue
                else:
                    field, pos = self._literal(block, pos, first)
                total += _ENTRY_OVERHEAD + len(field[0]) + len(field[1])
                if total <= self._max_list_bytes:
                    fields.append(field)
                elif total > _BOMB_FACTOR * self._max_list_bytes:
                    raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, f"header list too large: {total} bytes so far")
        except IndexError:
            raise _fault("truncated header block or index out of the table") from None
        return fields if total <= self._max_list_bytes else None

    def _literal(self, block: bytes, pos: int, first: int) -> tuple[Field, int]:
        mask = 0x3F if first & 0x40 else 0x0F
        index = first & mask
        if index == mask:
            index, pos = _integer(block, pos, index)
        if not index:
            name, pos = self._string(block, pos)
        elif index < _STATIC_COUNT:
            name = _STATIC[index][0]
        else:
            name = self._table[index - _STATIC_COUNT][0]
        value, pos = self._string(block, pos)
        field = (name, value)
        if first & 0x40:
            self._insert(field)
        return field, pos

    def _string(self, block: bytes, pos: int) -> tuple[bytes, int]:
        first = block[pos]
        pos += 1
        length = first & 0x7F
        if length == 0x7F:
            length, pos = _integer(block, pos, length)
        stop = pos + length
        if stop > len(block):
            raise _fault("string longer than its header block")
        raw = block[pos:stop]
        if not first & 0x80:
            return raw, stop
        text = self._huffman.get(raw)
        if text is None:
            try:
                text = decode_huffman(raw)
            except HPACKDecodingError as error:
                raise _fault("malformed Huffman string") from error
            if len(self._huffman) >= _MAX_HUFFMAN_MEMO:
                self._huffman.clear()
            if length <= 64:
                self._huffman[raw] = text
        return text, stop

    def _insert(self, field: Field) -> None:
        self.version += 1
        self._table.appendleft(field)
        self._table_bytes += _ENTRY_OVERHEAD + len(field[0]) + len(field[1])
        if self._table_bytes > self._max_table_bytes:
            self._evict()

    def _resize(self, size: int) -> None:
        if size > DEFAULT_TABLE_BYTES:
            raise _fault(f"dynamic table size of {size} bytes exceeds the limit")
        self.version += 1
        self._max_table_bytes = size
        self._evict()

    def _evict(self) -> None:
        while self._table_bytes > self._max_table_bytes:
            name, value = self._table.pop()
            self._table_bytes -= _ENTRY_OVERHEAD + len(name) + len(value)
        assert self._table_bytes >= 0


def _integer(block: bytes, pos: int, value: int) -> tuple[int, int]:
    """Decode the continuation bytes of a prefixed integer (RFC 7541 section 5.1) that starts at ``value``."""
    shift = 0
    while True:
        byte = block[pos]
        pos += 1
        value += (byte & 0x7F) << shift
        if byte < 0x80:
            return value, pos
        shift += 7
        if shift > 28:
            raise _fault("integer of more than 32 bits in a header block")


def _encode_integer(value: int, prefix_bits: int, pattern: int) -> bytes:
    limit = (1 << prefix_bits) - 1
    if value < limit:
        return bytes((pattern | value,))
    out = bytearray((pattern | limit,))
    value -= limit
    while value >= 0x80:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def encode_field(name: bytes, value: bytes) -> bytes:
    """Encode one field as a static index or a literal without indexing, leaving the peer's table unchanged."""
    index = _STATIC_FIELDS.get((name, value))
    if index is not None:
        return _encode_integer(index, 7, 0x80)
    index = _STATIC_NAMES.get(name)
    if index is None:
        return b"\x00" + _encode_string(name) + _encode_string(value)
    return _encode_integer(index, 4, 0x00) + _encode_string(value)


def _encode_string(text: bytes) -> bytes:
    return _encode_integer(len(text), 7, 0x00) + text


def encode_fields(fields: Iterable[Field]) -> bytes:
    return b"".join([encode_field(name, value) for name, value in fields])


TABLE_SIZE_ZERO: Final = b"\x20"
"""The size update that must be sent to a peer that lowered SETTINGS_HEADER_TABLE_SIZE (RFC 7541 section 4.2)."""

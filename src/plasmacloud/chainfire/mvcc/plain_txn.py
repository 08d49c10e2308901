"""A fast path for the most common transaction, compare-and-put, without protobuf parsing.

Locks, elections, Patroni, Kubernetes and the controllers send little else: one comparison of a key's revision or
version, a `plain_put` on success, and nothing or a single-key read on failure. Only the canonical encoding is
recognized. Everything else, including a failed comparison, goes through `mvcc.txn`, which gives the same result.
"""

from plasmacloud.chainfire.mvcc.encoding import bare_header, plain_put

PlainTxn = tuple[bytes, int, int, int, bytes, int]
"""The comparison's key, target, result and operand, then the PutRequest and the offset of its value."""

_VERSION, _CREATE, _MOD = 0, 1, 2
_EQUAL, _GREATER, _LESS, _NOT_EQUAL = 0, 1, 2, 3
_LONGEST_OPERAND = 9  # bytes: enough for any non-negative int64


def plain_txn(body: bytes) -> PlainTxn | None:
    """Decode a TxnRequest of the fast-path shape. Return None for any other bytes."""
    size = len(body)
    if size < 16 or body[0] != 0x0A or body[1] > 127:  # field 1, `compare`
        return None
    behind = body[1] + 2
    if behind + 8 > size:
        return None
    # The comparison: result, target, key, and what the target is compared with.
    at, result, target = 2, _EQUAL, _VERSION
    if body[at] == 0x08:
        result = body[at + 1]
        at += 2
    if body[at] == 0x10:
        target = body[at + 1]
        at += 2
    if not 0 <= result <= _NOT_EQUAL or not 0 <= target <= _MOD or at + 4 > behind or body[at] != 0x1A:
        return None
    key_at = at + 2
    at = key_at + body[at + 1]
    if at == key_at or at + 2 > behind or body[at] != 0x20 + 8 * target:
        return None
    key = body[key_at:at]
    operand, shift = 0, 0
    at += 1
    while at < behind and body[at] > 127:
        operand |= (body[at] & 127) << shift
        shift += 7
        at += 1
    if at + 1 != behind or shift >= 7 * _LONGEST_OPERAND:
        return None
    operand |= body[at] << shift
    # The put: field 2, `success`, and in it field 2, `request_put`.
    if body[behind] != 0x12:
        return None
    at, length = _length(body, behind + 1)
    end = at + length
    if end > size or length < 4 or body[at] != 0x12:
        return None
    at, length = _length(body, at + 1)
    if at + length != end:
        return None
    put = body[at:end]
    value_at = plain_put(put)
    if not value_at or (end != size and not _reads_one_key(body, end)):
        return None
    return key, target, result, operand, put, value_at


def _length(body: bytes, at: int) -> tuple[int, int]:
    """Decode a length of at most two bytes into (data offset, length). A longer one gives an impossible length."""
    low = body[at]
    if low < 128 or at + 1 >= len(body):
        return at + 1, low
    high = body[at + 1]
    return at + 2, (low & 127 | high << 7) if 0 < high < 128 else len(body)


def _reads_one_key(body: bytes, at: int) -> bool:
    """Return whether the rest from ``at`` is field 3, `failure`, with a RangeRequest of only a short key."""
    size = len(body) - at
    return (
        8 <= size < 128
        and body[at] == 0x1A
        and body[at + 1] == size - 2
        and body[at + 2] == 0x0A
        and body[at + 3] == size - 4
        and body[at + 4] == 0x0A
        and body[at + 5] == size - 6
    )


def holds(txn: PlainTxn, mod_revision: int, create_revision: int, version: int) -> bool:
    """Return whether the comparison holds for a key with these values, which are 0 for a missing key."""
    target, result, given = txn[1], txn[2], txn[3]
    actual = version if target == _VERSION else create_revision if target == _CREATE else mod_revision
    if result == _EQUAL:
        return actual == given
    if result == _GREATER:
        return actual > given
    return actual < given if result == _LESS else actual != given


def put_reply(revision: int) -> bytes:
    """Return the TxnResponse of a successful comparison, without its header."""
    header = bare_header(revision)
    size = len(header)
    return b"".join((b"\x10\x01\x1a", bytes((size + 2, 0x12, size)), header))

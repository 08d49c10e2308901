"""A fast path for the most common transactions, without protobuf parsing.

Locks, elections, Patroni, Kubernetes and the controllers send little else than one comparison of a key's revision or
version, with a `plain_put` and reads of single keys in the branches. Only the canonical encoding is recognized.
Everything else goes through `mvcc.txn`, which gives the same result.
"""

from typing import Final

from plasmacloud.chainfire.mvcc.encoding import plain_put

PlainOp = tuple[bytes, int]
"""A PutRequest and the offset of its value, or the key of a read and 0."""
PlainTxn = tuple[bytes, int, int, int, list[PlainOp], list[PlainOp]]
"""The comparison's key, target, result and operand, then the operations on success and those on failure."""

MAX_PLAIN_OPS: Final = 4
"""The most operations in a branch."""
_VERSION: Final = 0
_CREATE: Final = 1
_MOD: Final = 2
_EQUAL: Final = 0
_GREATER: Final = 1
_LESS: Final = 2
_NOT_EQUAL: Final = 3
_LONGEST_OPERAND: Final = 9  # bytes: enough for any non-negative int64
_SUCCESS_TAG: Final = 0x12
_FAILURE_TAG: Final = 0x1A
_RANGE_TAG: Final = 0x0A
_PUT_TAG: Final = 0x12


def plain_txn(body: bytes) -> PlainTxn | None:
    """Decode a TxnRequest of the fast-path shape, which is valid and writes. Return None for any other bytes.

    Each branch has at most one put, so its keys cannot overlap.
    """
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
    # The branches: fields 2 and 3, each element a RequestOp with one field.
    success: list[PlainOp] = []
    failure: list[PlainOp] = []
    puts = 0  # the tag of the last branch with a put
    tag = _SUCCESS_TAG
    at = behind
    while at < size:
        if at + 7 > size or body[at] not in (tag, _FAILURE_TAG):
            return None
        tag = body[at]
        branch = success if tag == _SUCCESS_TAG else failure
        end = _field_end(body, at)
        at += 2 if body[at + 1] < 128 else 3
        if end > size or end - at < 5 or _field_end(body, at) != end or len(branch) == MAX_PLAIN_OPS:
            return None
        kind = body[at]
        at += 2 if body[at + 1] < 128 else 3
        if kind == _PUT_TAG and puts != tag:
            put = body[at:end]
            value_at = plain_put(put)
            if not value_at:
                return None
            branch.append((put, value_at))
            puts = tag
        elif kind == _RANGE_TAG and body[at] == 0x0A and 0 < body[at + 1] < 128 and at + 2 + body[at + 1] == end:
            branch.append((body[at + 2 : end], 0))
        else:
            return None
        at = end
    return (key, target, result, operand, success, failure) if puts else None


def _field_end(body: bytes, at: int) -> int:
    """Return the end of the field whose tag is at ``at``, or an impossible offset if its length has over two bytes."""
    low = body[at + 1]
    if low < 128:
        return at + 2 + low
    high = body[at + 2]
    return at + 3 + (low & 127 | high << 7) if 0 < high < 128 else len(body) + 1


def holds(txn: PlainTxn, mod_revision: int, create_revision: int, version: int) -> bool:
    """Return whether the comparison holds for a key with these values, which are 0 for a missing key."""
    target, result, given = txn[1], txn[2], txn[3]
    actual = version if target == _VERSION else create_revision if target == _CREATE else mod_revision
    if result == _EQUAL:
        return actual == given
    if result == _GREATER:
        return actual > given
    return actual < given if result == _LESS else actual != given

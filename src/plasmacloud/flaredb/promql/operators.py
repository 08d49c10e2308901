"""PromQL binary operators. Labels are matched once, but the uniqueness of a match is checked at each step."""

from typing import Final

import numpy as np

from plasmacloud.flaredb import histogram
from plasmacloud.flaredb.errors import MetricsError
from plasmacloud.flaredb.histogram import Histogram
from plasmacloud.flaredb.labels import NAME, describe, projection, read_key
from plasmacloud.flaredb.promql import tree
from plasmacloud.flaredb.promql.context import MIXED_SCHEMAS, Context, Value
from plasmacloud.flaredb.promql.estimates import trimmed
from plasmacloud.flaredb.promql.vectors import Vector, check_size, group_rows, without_name
from plasmacloud.flaredb.storage.native import Array
from plasmacloud.flaredb.storage.samples import is_reference

_COMPARISONS: Final[dict[str, np.ufunc]] = {
    "==": np.equal,
    "!=": np.not_equal,
    "<": np.less,
    "<=": np.less_equal,
    ">": np.greater,
    ">=": np.greater_equal,
}
_ALL: Final[dict[str, np.ufunc]] = {
    **_COMPARISONS,
    "+": np.add,
    "-": np.subtract,
    "*": np.multiply,
    "/": np.divide,
    "%": np.fmod,
    "^": np.power,
    "atan2": np.arctan2,
}
_TRIMS: Final = ("</", ">/")


def binary(context: Context, node: tree.Binary, left: Vector | Array, right: Vector | Array) -> Vector | Array:
    """Evaluate a binary operator on scalars or vectors."""
    if isinstance(left, Vector) and isinstance(right, Vector):
        return _of_vectors(context, node, left, right)
    sides, vector = (
        [side.values if isinstance(side, Vector) else side for side in (left, right)],
        left if isinstance(left, Vector) else right,
    )
    if not isinstance(vector, Vector):
        return np.asarray(_ALL[node.op](*sides), float)
    found = _computed(context, node, vector, *sides)
    return found.only(found.present)


def _computed(context: Context, node: tree.Binary, vector: Vector, left: Array, right: Array) -> Vector:
    """Apply an operator to matched values. ``vector`` has the labels, and the values that a filter keeps."""
    filters = node.op in _COMPARISONS and not node.returns_bool
    if node.op in _TRIMS:
        result = vector._replace(values=np.zeros(vector.values.shape), present=np.zeros_like(vector.present))
    elif filters:
        result = vector._replace(present=vector.present & _ALL[node.op](left, right))
    else:
        result = vector.computed(_ALL[node.op](left, right).astype(float, copy=False))
    if not context.histograms:
        return result
    left, right = np.broadcast_arrays(left, right)
    result = result._replace(values=result.values.copy(), present=result.present.copy())
    for row, step in context.cells(vector.present & (is_reference(left) | is_reference(right))):
        found = _of_histograms(context, node.op, context.value(left[row, step]), context.value(right[row, step]))
        if filters:
            result.present[row, step] = bool(found)
        else:
            context.put(result, row, step, found)
    return result


def _of_histograms(context: Context, op: str, left: Value, right: Value) -> Value | None:
    match left, op, right:
        case Histogram(), "+" | "-", Histogram():
            if (found := histogram.summed([left, right]) if op == "+" else histogram.difference(left, right)) is None:
                context.warn(MIXED_SCHEMAS)
            return found
        case Histogram(), "==" | "!=", Histogram():
            return float(left.equals(right) == (op == "=="))
        case Histogram(), "*" | "/", float():
            return left.times(right) if op == "*" else left.divided(right)
        case float(), "*", Histogram():
            return right.times(left)
        case Histogram(), "</" | ">/", float():
            return trimmed(left, right, keep_below=op == "</")
    context.inform(f"ignored histograms in the operator {op}, which does not apply to them")
    return None


def _of_vectors(context: Context, node: tree.Binary, left: Vector, right: Vector) -> Vector:
    op, on, names = node.op, node.matching == "on", node.labels
    signature = projection(names if on else [*names, NAME], keep=on)
    swapped = node.group == "group_right" or op == "or"
    many, one = (right, left) if swapped else (left, right)
    signatures, partners = [*map(signature, many.keys)], group_rows(map(signature, one.keys))
    if op in tree.SET_OPERATORS:
        return _of_sets(op, many, signatures, one, partners)
    _check_unique(partners, one.present & many.present.any(axis=0), "many-to-many matching not allowed")
    check_size(sum(len(partners.get(each, ())) for each in signatures), many.values.shape[1])
    pairs = [(row, other) for row, each in enumerate(signatures) for other in partners.get(each, ())]
    many, one = many.take(np.array([row for row, _ in pairs], int)), one.take(np.array([row for _, row in pairs], int))
    first, second = (one, many) if swapped else (many, one)
    present, filters = many.present & one.present, op in _TRIMS or (op in _COMPARISONS and not node.returns_bool)
    keys = many.keys if filters else [*map(without_name, many.keys)]
    if not node.group:
        _check_unique(group_rows(signatures[row] for row, _ in pairs), present, "many-to-one matching must be explicit")
        keys = [*map(projection(names, keep=on), keys)]
    elif included := node.included:
        taken = ({name: labels.get(name, "") for name in included} for labels in map(read_key, one.keys))
        keys = [context.with_labels(key, more) for key, more in zip(keys, taken, strict=True)]
    result = _computed(context, node, Vector(keys, first.values, present, many.nameless), first.values, second.values)
    result = result._replace(nameless=many.nameless & filters).only(result.present)
    return result.relabelled(result.keys)


def _of_sets(op: str, own: Vector, signatures: list[bytes], other: Vector, partners: dict[bytes, list[int]]) -> Vector:
    there = {key: other.present[rows].any(axis=0) for key, rows in partners.items()}
    matched = np.zeros_like(own.present)
    for row, key in enumerate(signatures):
        matched[row] = there.get(key, False)
    own = own.only(matched if op == "and" else ~matched)
    if op != "or":
        return own
    check_size(len(own.keys) + len(other.keys), own.values.shape[1])
    both = Vector(other.keys + own.keys, *map(np.concatenate, zip(other[1:], own[1:], strict=True)))
    marked = both.relabelled(
        [key + b"\xfd\xff" * drop for key, drop in zip(both.keys, both.nameless.tolist(), strict=True)]
    )
    return marked._replace(keys=[key.removesuffix(b"\xfd\xff") for key in marked.keys])  # keep x and rate(x) separate


def _check_unique(groups: dict[bytes, list[int]], present: Array, why: str) -> None:
    for key, rows in groups.items():
        if len(rows) > 1 and (present[rows].sum(axis=0) > 1).any():
            raise MetricsError(f"found duplicate series for the match group {describe(key)}: {why}")

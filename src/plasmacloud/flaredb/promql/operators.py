"""PromQL binary operators. Labels are matched once, but the uniqueness of a match is checked at each step."""

from typing import Any, Final

import numpy as np
import promql_parser

from plasmacloud.flaredb.errors import BadData, MetricsError
from plasmacloud.flaredb.labels import NAME, describe, make_key, projection, read_key
from plasmacloud.flaredb.promql.vectors import Vector, check_size, group_rows, without_name
from plasmacloud.flaredb.storage.kernels import Array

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
_CARD: Final = promql_parser.VectorMatchCardinality


def binary(node: Any, left: Vector | Array, right: Vector | Array) -> Vector | Array:
    """Evaluate a binary operator on scalars or vectors."""
    op, modifier = str(node.op), node.modifier or promql_parser.BinModifier(_CARD.OneToOne, False)
    if modifier.fill_values.lhs is not None or modifier.fill_values.rhs is not None:
        raise BadData("fill is not supported")
    if isinstance(left, Vector) and isinstance(right, Vector):
        return _of_vectors(op, modifier, left, right)
    found: Array = _ALL[op](*(side.values if isinstance(side, Vector) else side for side in (left, right)))
    vector = left if isinstance(left, Vector) else right
    if not isinstance(vector, Vector):
        return found.astype(float)
    return (
        vector.only(found) if op in _COMPARISONS and not modifier.return_bool else vector.computed(found.astype(float))
    )


def _of_vectors(op: str, modifier: Any, left: Vector, right: Vector) -> Vector:
    on = modifier.matching is not None and modifier.matching.type == promql_parser.LabelModifierType.Include
    names = modifier.matching.labels if modifier.matching else []
    signature = projection(names if on else [*names, NAME], keep=on)
    swapped = modifier.card == _CARD.OneToMany or op == "or"
    many, one = (right, left) if swapped else (left, right)
    signatures, partners = [*map(signature, many.keys)], group_rows(map(signature, one.keys))
    if op not in _ALL:
        return _of_sets(op, many, signatures, one, partners)
    _check_unique(partners, one.present & many.present.any(axis=0), "many-to-many matching not allowed")
    check_size(sum(len(partners.get(each, ())) for each in signatures), many.values.shape[1])
    pairs = [(row, other) for row, each in enumerate(signatures) for other in partners.get(each, ())]
    many, one = many.take(np.array([row for row, _ in pairs], int)), one.take(np.array([row for _, row in pairs], int))
    first, second = (one, many) if swapped else (many, one)
    found, present = _ALL[op](first.values, second.values), many.present & one.present
    filters = op in _COMPARISONS and not modifier.return_bool
    keys = many.keys if filters else [*map(without_name, many.keys)]
    if modifier.card == _CARD.OneToOne:
        _check_unique(group_rows(signatures[row] for row, _ in pairs), present, "many-to-one matching must be explicit")
        keys = [*map(projection(names, keep=on), keys)]
    elif included := modifier.group_labels:
        taken = ({name: labels.get(name, "") for name in included} for labels in map(read_key, one.keys))
        keys = [make_key(read_key(key) | more) for key, more in zip(keys, taken, strict=True)]
    result = Vector(keys, first.values if filters else found.astype(float), present, many.nameless & filters)
    result = result.only(found if filters else present)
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

"""Diff the desired OVSDB rows against a database, producing the operations to apply. No I/O.

PrismNet marks its rows with a key in ``external_ids``. Foreign rows are left alone, but references to them from
PrismNet's rows are removed.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from plasmacloud.prismnet.jsonrpc import as_map

KEY: Final = "plasma:key"
ROOTS: Final = ("Logical_Switch", "Logical_Router", "Port_Group", "Load_Balancer", "DHCP_Options", "DNS")
"""The root tables. OVSDB garbage-collects rows of the other tables when their last reference is removed."""
TABLES: Final = (
    *ROOTS,
    *("Logical_Switch_Port", "Logical_Router_Port", "Logical_Router_Static_Route"),
    *("NAT", "ACL", "QoS", "Gateway_Chassis", "Load_Balancer_Health_Check"),
)
_UNIQUE_NAMES: Final = ("Logical_Switch_Port", "Logical_Router_Port", "Port_Group", "Gateway_Chassis")


class Ref(NamedTuple):
    """A reference to a desired row. In tables with unique names, ``key`` is the name."""

    table: str
    key: str


Rows = dict[Ref, dict[str, Any]]
"""Desired rows. Values are atoms, lists of atoms or of `Ref`, and dicts. Omitted columns may have any value."""


def operations(wanted: Rows, found: Mapping[str, Sequence[dict[str, Any]]]) -> list[dict[str, Any]]:
    """Return the operations that turn ``found`` (all rows of the `TABLES`, in OVSDB's encoding) into ``wanted``."""
    there: Rows = {}
    made: list[dict[str, Any]] = []
    for table, rows in found.items():
        for row in rows:
            key = as_map(row["external_ids"]).get(KEY, "")
            ref = Ref(table, row["name"] if table in _UNIQUE_NAMES else key)
            if ref in wanted and ref not in there:
                there[ref] = row
            elif key and table in ROOTS:
                made.append({"op": "delete", "table": table, "where": [["_uuid", "==", row["_uuid"]]]})
    ids = {ref: there[ref]["_uuid"] if ref in there else ["named-uuid", f"row{at}"] for at, ref in enumerate(wanted)}
    for ref, columns in wanted.items():
        tagged = columns | {"external_ids": columns.get("external_ids", {}) | {KEY: ref.key}}
        row = {column: _encode(value, ids) for column, value in tagged.items()}
        if ref not in there:
            made.append({"op": "insert", "table": ref.table, "uuid-name": ids[ref][1], "row": row})
        elif other := {column: it for column, it in row.items() if _elements(it) != _elements(there[ref][column])}:
            made.append({"op": "update", "table": ref.table, "where": [["_uuid", "==", ids[ref]]], "row": other})
    return made


def _encode(value: object, ids: Mapping[Ref, list[str]]) -> object:
    if isinstance(value, dict):
        return ["map", [[*pair] for pair in value.items()]]
    if isinstance(value, list):
        return ["set", [ids[each] if isinstance(each, Ref) else each for each in dict.fromkeys(value)]]
    return value


def _elements(value: Any) -> set[object]:
    """Normalize an OVSDB value to a set. A one-element set may be encoded as its element (RFC 7047, 5.1)."""
    many = value[1] if isinstance(value, list) and value[0] in ("set", "map") else [value]
    return {tuple(each) if isinstance(each, list) else each for each in many}

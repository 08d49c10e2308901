"""Parsing and formatting of keys, headers and lease IDs for the `plasma kv` commands."""

import os
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.cli.common.options import option, options
from plasmacloud.cli.common.output import hex_id, plain, printable, table
from plasmacloud.cli.common.param_type import Parsed

if TYPE_CHECKING:
    from plasmacloud.client.types import Header, KeyValue


KEY = Parsed("text", os.fsencode)
"""A key argument, taken as the raw bytes from the command line. It need not be UTF-8."""
range_options = options(
    click.argument("key", type=KEY),
    click.argument("range_end", type=KEY, required=False),
    option("--prefix", is_flag=True, help="All keys that begin with KEY."),
    option("--from-key", is_flag=True, help="All keys from KEY on."),
)


def check_range(given: Mapping[str, Any], *, may_be_empty: bool = False) -> None:
    """Raise a usage error unless the values of `range_options` select one key or one range."""
    if (given["range_end"] is not None) + given["prefix"] + given["from_key"] > 1:
        raise click.UsageError("RANGE_END, --prefix and --from-key are mutually exclusive")
    if not (may_be_empty or given["key"] or given["prefix"] or given["from_key"]):
        raise click.UsageError("KEY must not be empty; for all keys, use --prefix ''")


def kv_table(kvs: "Sequence[KeyValue]", *, keys_only: bool = False) -> None:
    """Print key-value pairs as a table."""
    if keys_only:
        table(["KEY", "MOD", "VERSION"], [[printable(kv.key), kv.mod_revision, kv.version] for kv in kvs])
        return
    table(
        ["KEY", "VALUE", "MOD", "VERSION"],
        [[printable(kv.key), printable(kv.value), kv.mod_revision, kv.version] for kv in kvs],
    )


def header_fields(header: "Header") -> dict[str, Any]:
    """Convert a response header for JSON and YAML output."""
    return {
        "cluster_id": hex_id(header.cluster_id),
        "member_id": hex_id(header.member_id),
        "revision": header.revision,
        "raft_term": header.raft_term,
    }


def key_value_fields(kv: "KeyValue", *, keys_only: bool = False) -> dict[str, Any]:
    """Convert a key-value pair for JSON and YAML output."""
    value = {} if keys_only else {"value": plain(kv.value)}
    return {
        "key": plain(kv.key),
        **value,
        "create_revision": kv.create_revision,
        "mod_revision": kv.mod_revision,
        "version": kv.version,
        "lease": hex_id(kv.lease),
    }


def parse_lease(text: str) -> int:
    try:
        return int(text, 16)
    except ValueError:
        raise click.UsageError(f"{text!r} is not a lease ID; expected a hexadecimal number") from None

"""Parsing and formatting of keys, headers and lease IDs for the `plasma kv` commands."""

import os
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.cli.common.output import emit, hex_id, json_text, plain, printable, table
from plasmacloud.cli.common.param_type import ParamType

if TYPE_CHECKING:
    from plasmacloud.client.types import Header, KeyValue


class KeyArgument(ParamType[bytes]):
    """A key argument, taken as the raw bytes from the command line. It need not be UTF-8."""

    name = "text"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> bytes:
        return value if isinstance(value, bytes) else os.fsencode(value)


KEY = KeyArgument()


def kv_table(kvs: "Sequence[KeyValue]", *, keys_only: bool = False) -> None:
    """Print key-value pairs as a table."""
    if keys_only:
        table(["KEY", "MOD", "VERSION"], [[printable(kv.key), kv.mod_revision, kv.version] for kv in kvs])
        return
    table(
        ["KEY", "VALUE", "MOD", "VERSION"],
        [[printable(kv.key), printable(kv.value), kv.mod_revision, kv.version] for kv in kvs],
    )


def emit_one_of_many(value: Any, output: str) -> None:
    """Print one item of a stream, as a line of JSON or a YAML document."""
    if output == "json":
        click.echo(json_text(value))
    else:
        click.echo("---")
        emit(value, output)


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

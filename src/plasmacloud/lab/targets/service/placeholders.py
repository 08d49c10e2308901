"""Expands placeholders such as ``{port}`` in a target file. Other braces are kept, so JSON needs no escaping."""

import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from plasmacloud.lab.engine.target import NodeSpec

MEMBER_PLACEHOLDERS: Final = ("node", "number", "host", "port", "peer_port", "dir")
NODE_PLACEHOLDERS: Final = (*MEMBER_PLACEHOLDERS, "here", "python", "peers", "members")
_PLACEHOLDER: Final = re.compile(r"\{([a-z_]+)(?::([\w-]+))?\}")


def fill(text: str, values: Mapping[str, str]) -> str:
    return _PLACEHOLDER.sub(lambda match: values.get(match[0][1:-1], match[0]), text)


def fill_all(texts: Iterable[str], values: Mapping[str, str]) -> list[str]:
    """Apply `fill` to each text."""
    return [fill(text, values) for text in texts]


def quoted(values: Mapping[str, str]) -> dict[str, str]:
    """Return the values quoted for use in a shell command."""
    return {name: shlex.quote(value) for name, value in values.items()}


def named(text: str) -> list[str]:
    """Return the placeholder names in a text. The name of ``{port:n1}`` is ``port``."""
    return [match[1] for match in _PLACEHOLDER.finditer(text)]


def nodes_named(text: str) -> list[str]:
    """Return the nodes that a text's placeholders refer to, such as ``n2`` for ``{port:n2}``."""
    return [match[2] for match in _PLACEHOLDER.finditer(text) if match[2]]


def values_for(
    node: NodeSpec, cluster: Sequence[NodeSpec], member: str, here: Path, python: str, separator: str = ","
) -> dict[str, str]:
    """Return the placeholder values for one node, including those that refer to other nodes, like ``{port:n2}``."""
    values = {"here": str(here), "python": python, **_own(node, cluster)}
    for other in cluster:
        values |= {f"{name}:{other.name}": value for name, value in _own(other, cluster).items()}
    entries = {other.name: fill(member, _own(other, cluster)) for other in cluster}
    values["members"] = separator.join(entries.values())
    values["peers"] = separator.join(entry for name, entry in entries.items() if name != node.name)
    return values


def _own(node: NodeSpec, cluster: Sequence[NodeSpec]) -> dict[str, str]:
    return {
        "node": node.name,
        "number": str([other.name for other in cluster].index(node.name) + 1),
        "host": node.client.host,
        "port": str(node.client.port),
        "peer_port": str(node.peer.port),
        **{f"{name}_port": str(port) for name, port in node.named_ports},
        "dir": str(node.data_dir.absolute()),
    }

"""YAML and JSON parsers that refuse a repeated key, as TOML does, instead of silently keeping its last value."""

import json
from typing import Any


def load_yaml(text: str, *, as_strings: bool = False) -> Any:
    """Parse one YAML document. With ``as_strings``, every scalar stays a string. Raises ``yaml.YAMLError``."""
    import yaml

    loader = (yaml.BaseLoader if as_strings else yaml.SafeLoader)(text)
    try:
        root = loader.get_single_node()
        waiting, visited = [root], set()
        while waiting:
            node = waiting.pop()
            if id(node) in visited:  # an alias
                continue
            visited.add(id(node))
            if isinstance(node, yaml.SequenceNode):
                waiting += node.value
            elif isinstance(node, yaml.MappingNode):
                keys = set()
                for key, value in node.value:
                    if isinstance(key, yaml.ScalarNode) and key.value != "<<":
                        if key.value in keys:
                            problem = f"the key {key.value!r} appears twice"
                            raise yaml.MarkedYAMLError(problem=problem, problem_mark=key.start_mark)
                        keys.add(key.value)
                    waiting.append(value)
        return None if root is None else loader.construct_document(root)
    finally:
        loader.dispose()


def load_json(text: str) -> Any:
    """Parse a JSON document. Raises `ValueError` and `RecursionError`."""

    def unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        found: dict[str, Any] = {}
        for key, value in pairs:
            if key in found:
                raise ValueError(f"the key {key!r} appears twice")
            found[key] = value
        return found

    return json.loads(text, object_pairs_hook=unique)

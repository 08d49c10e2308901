"""YAML and JSON parsers that refuse a repeated key, as TOML does, instead of silently keeping its last value."""

import json
import re
from typing import Any

_STRING_TAG = "tag:yaml.org,2002:str"
_NULL_TAG = "tag:yaml.org,2002:null"
_OCTAL_OR_BASE_60 = re.compile(r"[-+]?(0[0-9_]+|[0-9_]+(:[0-9]+)+)")
_ALIASED_CHARS = 1 << 20


def load_yaml(text: str, *, as_strings: bool = False, keep_text: bool = False) -> Any:
    """Parse one YAML document. With ``as_strings``, every scalar stays a string. Raises ``yaml.YAMLError``.

    Keys always stay strings, and so do ``0100`` and ``52:54:00``, which YAML 1.1 reads as numbers in base 8 and 60.
    ``keep_text`` is like ``as_strings``, except that null and the merge key ``<<`` keep their meaning.
    """
    import yaml

    loader = (yaml.BaseLoader if as_strings else yaml.SafeLoader)(text)
    try:
        root = loader.get_single_node()
        waiting, left = [root], _ALIASED_CHARS + 16 * len(text)
        while waiting:
            node = waiting.pop()
            if node is not None and (left := left - 8 - len(node.value)) < 0:
                raise yaml.MarkedYAMLError(problem="the aliases expand to too much data", problem_mark=node.start_mark)
            if isinstance(node, yaml.ScalarNode):
                if (keep_text and node.tag != _NULL_TAG) or _OCTAL_OR_BASE_60.fullmatch(node.value):
                    node.tag = _STRING_TAG
            elif isinstance(node, yaml.SequenceNode):
                waiting += node.value
            elif isinstance(node, yaml.MappingNode):
                keys = set()
                for key, value in node.value:
                    if isinstance(key, yaml.ScalarNode) and key.value != "<<":
                        if key.value in keys:
                            problem = f"the key {key.value!r} appears twice"
                            raise yaml.MarkedYAMLError(problem=problem, problem_mark=key.start_mark)
                        keys.add(key.value)
                        key.tag = _STRING_TAG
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

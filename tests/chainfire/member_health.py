"""Reads a member's /health page."""

import json
import urllib.error
import urllib.request

from support.store import Node
from support.wait import DEADLINE_S


def health(node: Node, query: str = "") -> dict[str, str]:
    try:
        with urllib.request.urlopen(f"http://{node.client}/health{query}", timeout=DEADLINE_S) as answer:
            return json.load(answer)  # type: ignore[no-any-return]
    except urllib.error.HTTPError as error:
        with error:
            return json.load(error)  # type: ignore[no-any-return]
    except OSError as error:
        return {"health": "false", "reason": str(error)}

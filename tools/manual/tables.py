"""Markdown for the generated pages."""

import re
from collections.abc import Iterable, Sequence


def prose(text: str) -> str:
    """Return a docstring or help text as one line of Markdown."""
    parts = re.split(r"(`[^`]*`)", " ".join(text.replace("``", "`").split()))
    escaped = (part if part.startswith("`") else re.sub(r"([*<\[])", r"\\\1", part) for part in parts)
    return "".join(escaped)


def table(heads: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [heads, ["---"] * len(heads), *([cell.replace("|", "\\|") for cell in row] for row in rows)]
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)

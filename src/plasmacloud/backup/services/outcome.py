"""The result of restoring a source that has many items."""

import msgspec


class Outcome(msgspec.Struct, kw_only=True):
    """``restored`` counts the items that were put back, and ``missing`` has the reason for each that could not be."""

    restored: int = 0
    missing: dict[str, str] = {}

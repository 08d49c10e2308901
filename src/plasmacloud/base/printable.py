"""Escaping of untrusted text for display, such as server output, keys and file names."""

import re

_COMMANDS = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff\ufffe\uffff]")


def without_commands(text: str) -> str:
    """Escape terminal control characters and characters that XML forbids. Newlines and tabs are kept."""
    return _COMMANDS.sub(lambda match: match[0].encode("unicode_escape").decode("ascii"), text)

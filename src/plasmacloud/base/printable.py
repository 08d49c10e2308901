"""Text that others wrote, made fit to be shown: a server's output, a key, the name of a file."""

import re

_COMMANDS = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff\ufffe\uffff]")


def without_commands(text: str) -> str:
    """With everything escaped that a terminal does not show but obeys, and that XML refuses; not lines and tabs."""
    return _COMMANDS.sub(lambda match: match[0].encode("unicode_escape").decode("ascii"), text)

"""Removes what looks like a secret from text that leaves the cluster.

Servers do not log secrets. This is a second line of defence, for error messages of other programs and for free text.
"""

import re
from typing import Final

from plasmacloud.identity.secret_tokens import without_secrets

REDACTED: Final = "[redacted]"
_NAME: Final = r"(?:password|passwd|passphrase|secret|token|signature|credential|(?:access|secret|private|api)[-_]?key)"
_PATTERNS: Final = tuple(
    re.compile(pattern)  # The first group is kept, and the rest of the match is the secret.
    for pattern in (
        r"(?s)()-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\Z)",
        r"(://)[^\s/\"']+(?=@)",
        r"(https?://[^\s/?\"']+[/?])(?!(?:metrics|livez|readyz|health)(?![^\s\"':]))[^\s\"'\\]+",  # As of a webhook.
        r"((?:Bearer|Basic|with the password|cluster join) )[^\s\"'\\]{12,}",
        rf'(?i)({_NAME}"? ?[=:] ?")(?:[^"\\\n]|\\.)+',
        rf'(?i)({_NAME}(?:\\")? ?[=:] ?\\")(?:[^"\\\n]|\\\\\\"|\\[^"\n])+',  # The same inside a quoted string.
        rf"(?i)({_NAME}': ?')(?:[^'\\\n]|\\.)+",  # A Python dictionary.
        rf"(?i)(?!token=\d+\s)({_NAME}(?:=| = |: ))(?:'[^'\n]*'|[^\s\"&\\]+)",  # A fencing token is no secret.
        rf"(-{_NAME} )(?:'[^'\n]*'|[^\s\"\\]+)",
        r"(--user '?[^\s:]+:)[^\n]*?(?= --|\n|\Z)",
        r"()AQ[A-Za-z0-9+/]{36}==",  # A Ceph key.
    )
)


def redact(text: str) -> str:
    """Return the text with `REDACTED` in place of private keys, tokens, passwords, and the paths of URLs."""
    for pattern in _PATTERNS:
        text = pattern.sub(rf"\g<1>{REDACTED}", text)
    return without_secrets(text)

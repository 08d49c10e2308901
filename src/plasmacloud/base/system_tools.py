"""The environment for system administration tools such as ``ip``, ``nft`` and ``mount``."""

import os

from plasmacloud.base.programs import search_path


def environment() -> dict[str, str]:
    """Return this process's environment with the C locale, and with a PATH that includes these tools."""
    return {**os.environ, "PATH": search_path(), "LC_ALL": "C"}

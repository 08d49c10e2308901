"""The environment for system administration tools such as ``ip``, ``nft`` and ``mount``."""

import os


def environment() -> dict[str, str]:
    """Return this process's environment with the C locale, and with the sbin directories that ordinary users lack."""
    return {**os.environ, "PATH": f"{os.environ.get('PATH', '/usr/bin:/bin')}:/usr/sbin:/sbin", "LC_ALL": "C"}

"""The search path for system programs such as ``ip`` and ``nft``."""

import os
import sys
from pathlib import Path


def search_path() -> str:
    """Return the PATH, the sbin directories that ordinary users lack, and the programs that `./dev` has unpacked."""
    path = f"{os.environ.get('PATH', '/usr/bin:/bin')}:/usr/sbin:/sbin"
    unpacked = Path(sys.prefix).parent / ".tools" / "bin"
    return f"{path}:{unpacked}" if Path(sys.prefix).name == ".venv" and unpacked.is_dir() else path

"""The place for large temporary files. ``/tmp`` is often a tmpfs, where they would take the guests' memory."""

import os
import tempfile
from typing import Final

_ON_DISK: Final = "/var/tmp"


def scratch_root() -> str:
    """Return the directory in which to create large temporary files. ``TMPDIR`` overrides it."""
    default = tempfile.gettempdir()
    is_chosen = "TMPDIR" in os.environ or default != "/tmp"
    return default if is_chosen or not os.access(_ON_DISK, os.W_OK | os.X_OK) else _ON_DISK

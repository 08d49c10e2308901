"""The file of store endpoints that a machine's roles follow (see `client.endpoint_file`).

Every role needs the file to start, so it is written atomically and survives a power cut.
"""

import os
from collections.abc import Iterable
from pathlib import Path


def read_endpoints(file: Path) -> list[str]:
    """Return the ``host:port`` entries of the file, or an empty list if it cannot be read."""
    try:
        return file.read_text().split()
    except (OSError, UnicodeError):
        return []


def write_endpoints(file: Path, endpoints: Iterable[str]) -> None:
    """Replace the file's endpoints atomically. Raises `OSError`."""
    new = file.with_suffix(".new")
    with new.open("w") as output:
        output.writelines(f"{endpoint}\n" for endpoint in endpoints)
        output.flush()
        os.fsync(output.fileno())
    os.replace(new, file)

"""The file of store endpoints that a machine's roles follow (see `client.endpoint_file`).

Every role needs the file to start, so it is written atomically and survives a power cut.
"""

from collections.abc import Iterable
from pathlib import Path

from plasmacloud.base.files.durable_file import write_durably


def read_endpoints(file: Path) -> list[str]:
    """Return the ``host:port`` entries of the file, or an empty list if it cannot be read."""
    try:
        return file.read_text().split()
    except (OSError, UnicodeError):
        return []


def write_endpoints(file: Path, endpoints: Iterable[str]) -> None:
    """Replace the file's endpoints atomically. Raises `OSError`."""
    write_durably(file, "".join(f"{endpoint}\n" for endpoint in endpoints).encode(), mode=0o644)

"""The highest release level that this machine has seen, which a store from an old backup no longer shows."""

from pathlib import Path
from typing import Final

from plasmacloud.base.files.durable_file import write_durably

_FILE: Final = "level"


def read_seen_level(run_dir: Path) -> int:
    """Return the level, or 0 if none was recorded."""
    try:
        return int((run_dir / _FILE).read_bytes())
    except (FileNotFoundError, ValueError):
        return 0


def record_level(run_dir: Path, level: int) -> None:
    """Remember a level unless a higher one is known. Raises `OSError`."""
    if level > read_seen_level(run_dir):
        write_durably(run_dir / _FILE, b"%d\n" % level, mode=0o644)


def forget_level(run_dir: Path) -> None:
    """Forget the level of a cluster that this machine has left. Raises `OSError`."""
    (run_dir / _FILE).unlink(missing_ok=True)

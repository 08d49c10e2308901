"""Earlier releases from the Git history, which run with the current libraries."""

import subprocess
import sys
import tarfile
from io import BytesIO
from pathlib import Path

import pytest

from plasmacloud.base.release_levels import PREVIOUS_LEVEL, release_of
from support.wait import DEADLINE_S

COMMITS = {"0.4.0": "e6c3f331", "0.7.0": "9ef70c68"}
PREVIOUS = release_of(PREVIOUS_LEVEL)


def released(version, folder):
    """Unpack a release, and return the command line of an interpreter that imports it."""
    command = ["git", "-C", Path(__file__).parents[2], "archive", COMMITS[version], "src"]
    archive = subprocess.run(command, capture_output=True, timeout=DEADLINE_S)
    if archive.returncode:
        pytest.skip(f"the Git history with release {version} is not available")
    with tarfile.open(fileobj=BytesIO(archive.stdout)) as files:
        files.extraction_filter = getattr(tarfile, "data_filter", lambda member, _: member)
        files.extractall(folder)
    return ["/usr/bin/env", "PLASMA_COMPILED=0", f"PYTHONPATH={folder / 'src'}", sys.executable]

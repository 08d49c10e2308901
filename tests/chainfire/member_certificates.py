"""Certificates for a cluster of three members, a client and an intruder."""

from pathlib import Path

from plasmacloud.base.pki import init_authority, issue


def make_pki(directory: Path) -> Path:
    init_authority(directory)
    for name in ("n1", "n2", "n3", "intruder"):
        issue(directory, name, ["127.0.0.1", "localhost"])
    issue(directory, "client", client_only=True)
    return directory

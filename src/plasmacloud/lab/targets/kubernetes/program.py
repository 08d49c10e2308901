"""Finds kube-apiserver and builds its command line."""

import os
import secrets
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

from plasmacloud.base.pki import init_authority, issue

VARIABLE = "PLASMA_KUBE_APISERVER"
INSTALL_HINT = f"install Kubernetes 1.34 or newer (conda-forge: kubernetes-server), or set {VARIABLE} to the program"
HOST = "127.0.0.1"
COMPACTION_S = 2
"""How often the API server compacts the store. Its default of five minutes is longer than a run."""


def find_api_server() -> Path | None:
    """Return the program that ``PLASMA_KUBE_APISERVER`` names, otherwise the one on the PATH, or None."""
    found = shutil.which(os.environ.get(VARIABLE) or "kube-apiserver")
    return None if found is None else Path(found).absolute()


def version_of(program: Path) -> str:
    return subprocess.run(
        [program, "--version"], capture_output=True, text=True, timeout=60, check=False
    ).stdout.strip()


def prepare(directory: Path) -> str:
    """Create the API server's certificates and an administrator, and return the administrator's token."""
    init_authority(directory)
    issue(directory, "apiserver", [HOST])
    token = secrets.token_hex(16)
    (directory / "tokens.csv").touch(mode=0o600)
    (directory / "tokens.csv").write_text(f"{token},lab,lab,system:masters\n")
    return token


def command_line(program: Path, directory: Path, port: int, store_urls: Sequence[str]) -> list[str]:
    """Return the command line of an API server that listens on loopback, with the files of `prepare`."""
    return [
        str(program),
        f"--etcd-servers={','.join(store_urls)}",
        f"--etcd-compaction-interval={COMPACTION_S}s",
        f"--bind-address={HOST}",
        f"--advertise-address={HOST}",
        "--endpoint-reconciler-type=none",  # it refuses loopback addresses
        f"--secure-port={port}",
        f"--tls-cert-file={directory / 'apiserver.crt'}",
        f"--tls-private-key-file={directory / 'apiserver.key'}",
        f"--token-auth-file={directory / 'tokens.csv'}",
        "--service-account-issuer=plasma-lab",
        f"--service-account-key-file={directory / 'apiserver.crt'}",
        f"--service-account-signing-key-file={directory / 'apiserver.key'}",
        "--service-cluster-ip-range=10.96.0.0/24",
    ]

"""The certificates of a `plasma up` cluster: a CA in the data directory, one per node, and one for clients.

The setup is for a single machine and user, so the CA key is stored next to the nodes' keys.
"""

from datetime import UTC, datetime
from pathlib import Path

from plasmacloud.base.pki import AUTHORITY, init_authority, issue, read_certificate
from plasmacloud.base.tls import TlsFiles
from plasmacloud.local_cluster.plan import HOST, ClusterPlan

DIRECTORY = "pki"
CLIENT = "client"
_RENEW_DAYS = 30.0


def certificates(data_dir: Path) -> Path:
    """Return the certificate directory inside a data directory."""
    return data_dir / DIRECTORY


def prepare(plan: ClusterPlan, data_dir: Path) -> TlsFiles:
    """Create missing certificates, renew expiring ones, and return the client's files. Raises `ConfigError`."""
    directory = certificates(data_dir)
    if not (directory / f"{AUTHORITY}.crt").exists():
        init_authority(directory, name="plasma up")
    for node in plan.nodes:
        if _due(directory / f"{node.name}.crt"):
            issue(directory, node.name, [HOST, "localhost"], replace=True)
    if _due(directory / f"{CLIENT}.crt"):
        issue(directory, CLIENT, client_only=True, replace=True)
    return TlsFiles.of(directory, CLIENT)


def _due(certificate: Path) -> bool:
    return not certificate.exists() or read_certificate(certificate).days_left(datetime.now(UTC)) < _RENEW_DAYS

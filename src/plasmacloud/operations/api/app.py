"""The complete public API, which `plasma vm serve` and the console serve."""

from plasmacloud.backup.files.sessions import FileSessions
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.common.audit.writer import Audit
from plasmacloud.common.http_api.access import Access
from plasmacloud.common.http_api.route_loading import load_routes
from plasmacloud.identity.verifier import Verifier
from plasmacloud.operations.api.backup_routes import Backups, BackupTarget
from plasmacloud.operations.api.long_requests import FollowedRequests
from plasmacloud.operations.api.route_table import OPERATIONS_ROUTES
from plasmacloud.operations.api.site_routes import OwnSite
from plasmacloud.vmc.api.app import make_app as make_vm_api
from plasmacloud.vmc.api.waits import Waits


def make_app(
    client: Client,
    waits: Waits,
    access: Access,
    verifier: Verifier | None = None,
    audit: Audit | None = None,
    pool_tls: TlsFiles | None = None,
    *,
    backups: BackupTarget | None = None,
) -> FollowedRequests:
    """Build the application. ``backups`` takes the place of the cluster's default backup destination."""
    routes = list(load_routes(OPERATIONS_ROUTES))
    values = {"backups": Backups(backups), "file_sessions": FileSessions(), "own_site": OwnSite(access, pool_tls)}
    return FollowedRequests(make_vm_api(client, waits, access, verifier, audit, pool_tls, routes=routes, values=values))

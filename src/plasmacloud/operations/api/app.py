"""The complete public API, which `plasma vm serve` and the console serve."""

from litestar.types import ControllerRouterHandler

from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.common.audit.writer import Audit
from plasmacloud.common.authorization.verifier import Verifier
from plasmacloud.common.http_api.access import Access
from plasmacloud.operations.api.administration.bucket_site_routes import BucketSiteRoutes
from plasmacloud.operations.api.administration.ceph_routes import remove_ceph_pool
from plasmacloud.operations.api.administration.destination_routes import DestinationRoutes
from plasmacloud.operations.api.administration.flaredb_routes import FlareDbRoutes
from plasmacloud.operations.api.administration.s3_routes import S3Routes
from plasmacloud.operations.api.administration.silence_routes import SilenceRoutes
from plasmacloud.operations.api.administration.tenant_site_routes import TenantSiteRoutes
from plasmacloud.operations.api.backup_catalog_routes import BackupCatalogRoutes
from plasmacloud.operations.api.backup_coverage_routes import BackupCoverageRoutes
from plasmacloud.operations.api.backup_job_routes import BackupJobRoutes
from plasmacloud.operations.api.backup_routes import BackupRoutes, Backups, BackupTarget
from plasmacloud.operations.api.cluster_routes import ClusterRoutes
from plasmacloud.operations.api.image_download_route import download_image
from plasmacloud.operations.api.long_requests import FollowedRequests
from plasmacloud.operations.api.network_routes import TopologyToolRoutes
from plasmacloud.operations.api.site_peer_routes import SITE_PEER_ROUTES
from plasmacloud.operations.api.site_routes import OwnSite, SiteRoutes
from plasmacloud.operations.api.state_routes import STATE_ROUTES
from plasmacloud.operations.api.status_routes import STATUS_ROUTES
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
    routes: list[ControllerRouterHandler] = [
        *STATE_ROUTES,
        *STATUS_ROUTES,
        BackupRoutes,
        BackupJobRoutes,
        BackupCatalogRoutes,
        BackupCoverageRoutes,
        ClusterRoutes,
        S3Routes,
        BucketSiteRoutes,
        FlareDbRoutes,
        TenantSiteRoutes,
        DestinationRoutes,
        SilenceRoutes,
        remove_ceph_pool,
        download_image,
        TopologyToolRoutes,
        SiteRoutes,
        *SITE_PEER_ROUTES,
    ]
    values = {"backups": Backups(backups), "own_site": OwnSite(access, pool_tls)}
    return FollowedRequests(make_vm_api(client, waits, access, verifier, audit, pool_tls, routes=routes, values=values))

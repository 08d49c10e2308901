"""The modules that define this package's routes, each with the collections below ``/v1`` that it serves."""

from typing import Final

OPERATIONS_ROUTES: Final[dict[str, tuple[str, ...]]] = {
    "plasmacloud.operations.api.administration.bucket_site_routes": ("s3",),
    "plasmacloud.operations.api.administration.ceph_routes": ("pools",),
    "plasmacloud.operations.api.administration.destination_routes": ("backup-destinations",),
    "plasmacloud.operations.api.administration.flaredb_routes": ("flaredb",),
    "plasmacloud.operations.api.administration.s3_routes": ("s3",),
    "plasmacloud.operations.api.administration.silence_routes": ("backup-silence",),
    "plasmacloud.operations.api.administration.tenant_site_routes": ("flaredb",),
    "plasmacloud.operations.api.backup_catalog_routes": ("backup-catalog", "backup-destinations"),
    "plasmacloud.operations.api.backup_coverage_routes": ("backup-coverage",),
    "plasmacloud.operations.api.backup_deletion_routes": ("backup-catalog", "vms"),
    "plasmacloud.operations.api.backup_file_routes": ("vms",),
    "plasmacloud.operations.api.backup_job_routes": ("backup-jobs", "snapshot-jobs"),
    "plasmacloud.operations.api.backup_routes": ("vms",),
    "plasmacloud.operations.api.cluster_routes": ("cluster",),
    "plasmacloud.operations.api.image_download_route": ("images",),
    "plasmacloud.operations.api.network_routes": ("topology",),
    "plasmacloud.operations.api.quota_routes": ("quotas",),
    "plasmacloud.operations.api.site_peer_routes": ("site",),
    "plasmacloud.operations.api.site_routes": ("site",),
    "plasmacloud.operations.api.state_routes": ("state", "vms"),
    "plasmacloud.operations.api.status_routes": ("doctor", "status"),
}

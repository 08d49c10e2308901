"""The changing routes of the VM API that deliberately have no operation in the cluster storm."""

from typing import Final

_NEEDS_OVN: Final = "It acts on OVN's own processes, which the storm's machines do not run."
EXEMPT_ROUTES: Final = {
    "POST /v1/images/{name}/download": "The storm has no web server. The image is stored like an upload.",
    "POST /v1/vms/{name}/disks/{disk}/replace": "It joins an export and a restore in place, which the storm uses.",
    **dict.fromkeys(
        [
            *(f"POST /v1/s3/buckets/{{name}}/{verb}" for verb in ("compare", "promote", "demote", "failback")),
            *(f"POST /v1/flaredb/tenants/{{name}}/{verb}" for verb in ("compare", "promote", "failback")),
            "DELETE /v1/flaredb/tenants/{name}/refusals",
        ],
        "The storm's second site has no buckets or metrics; see the scenario site-loss.",
    ),
    **dict.fromkeys(
        [
            "POST /v1/s3/drain",
            "POST /v1/s3/heal",
            "POST /v1/s3/rebuild",
            "POST /v1/backup-destinations/{destination}/restore-bucket",
            "POST /v1/s3/buckets",
            "PATCH /v1/s3/buckets/{name}",
            "DELETE /v1/s3/buckets/{name}",
            "DELETE /v1/s3/keys/{name}",
            "POST /v1/flaredb/drain",
            "POST /v1/flaredb/tenants",
            "PATCH /v1/flaredb/tenants/{name}",
            "PUT /v1/flaredb/tenants/{name}/rules",
            "DELETE /v1/flaredb/tenants/{name}",
        ],
        "The storm's model does not cover the administration of S3 and FlareDB.",
    ),
    **dict.fromkeys(
        ["DELETE /v1/backup-catalog/{identity}", "DELETE /v1/backup-destinations/{destination}/backups"],
        "They only select backups, and delete them like the route of a single backup, which the storm uses.",
    ),
    "PATCH /v1/backup-destinations/{destination}": "It changes S3 credentials, and the storm backs up to a directory.",
    "DELETE /v1/pools/{name}": "It needs a Ceph pool without VMs.",
    "POST /v1/vm-checks": "It only validates specifications, and changes nothing.",
    "PATCH /v1/cluster/level": "The level rises only once, which the upgrade scenarios cover.",
    "POST /v1/topology/rebuild": _NEEDS_OVN,
    "DELETE /v1/topology/hosts/{name}": _NEEDS_OVN,
    "POST /v1/topology/confirm": "Only a change that blocks SSH to a VM on OVN awaits confirmation.",
    "POST /v1/topology/revert": "Only a change that blocks SSH to a VM on OVN can be reverted.",
}

"""The table of operations, and the changing routes of the VM API that deliberately have none."""

from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import Storm

Perform = Callable[[Storm, Step], Awaitable[None]]


class Operation(NamedTuple):
    """Something that an operator does, and the routes that it covers. A ``slow`` one is drawn at most once a round."""

    perform: Perform
    routes: tuple[str, ...]
    slow: bool
    staged: bool = False
    """Whether it prepares in a healed cluster, and then starts its faults itself with `Storm.release_faults`."""


OPERATIONS: Final[dict[str, Operation]] = {}
_NEEDS_OVN: Final = "It acts on OVN's own processes, which the storm's machines do not run."
EXEMPT_ROUTES: Final = {
    "POST /v1/images/{name}/download": "The storm has no web server. The image is stored like an upload.",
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
        [f"{method} /v1/vms/{{name}}/backups/{{backup}}/hold" for method in ("PUT", "DELETE")],
        "The simulator's profile `backups` holds and releases backups beside prunes.",
    ),
    "DELETE /v1/pools/{name}": "It needs a Ceph pool without VMs.",
    "POST /v1/vm-checks": "It only validates specifications, and changes nothing.",
    "PATCH /v1/cluster/prompts": "It affects only commands that are typed at a terminal.",
    "PATCH /v1/cluster/level": "The level rises only once, which the upgrade scenarios cover.",
    "PATCH /v1/cluster/defaults": "It is one transaction, and the storm's cluster is new, so it has nothing to adopt.",
    "POST /v1/topology/rebuild": _NEEDS_OVN,
    "DELETE /v1/topology/hosts/{name}": _NEEDS_OVN,
    "POST /v1/topology/confirm": "Only a change that blocks SSH to a VM on OVN awaits confirmation.",
    "POST /v1/topology/revert": "Only a change that blocks SSH to a VM on OVN can be reverted.",
}


def operation(*routes: str, slow: bool = False, staged: bool = False) -> Callable[[Perform], Perform]:
    """Register a function as the operation of its name. The step's VM exists when the function is called."""

    def register(perform: Perform) -> Perform:
        OPERATIONS[perform.__name__.replace("_", "-")] = Operation(perform, routes, slow, staged)
        return perform

    return register

"""The conditions that follow from the replication of VMs to a second site."""

from collections.abc import Iterator
from typing import Final

from plasmacloud.control.conditions import Condition
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.vmc.sites.status import site_status

SITE: Final = "second-site"


def site_conditions(snapshot: Snapshot) -> Iterator[Condition]:
    """Yield at most one failure and one warning, because a broken link affects every VM."""
    status = site_status(snapshot.inventory, snapshot.site, snapshot.now_ns, ())
    for is_urgent in (True, False):
        items = [it for it in status.items if it.kind == "vm" and it.problem and it.is_urgent == is_urgent]
        if status.problem and not is_urgent:
            message = f"the replication of VMs is interrupted: {status.problem}"
        elif items:
            others = f" and {len(items) - 1} more" if len(items) > 1 else ""
            message = f"the replication of {items[0].name}{others} needs attention: {items[0].problem}"
        else:
            continue
        yield Condition(kind=SITE, message=message, down=is_urgent, command="plasma site status")

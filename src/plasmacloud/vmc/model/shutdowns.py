"""The rule for a guest that has not shut down when its time is over.

A power cut loses whatever the guest has not flushed, and a slow shutdown is often a database that is flushing. The host
therefore only stops asking, and reports the attempt as missed. The request has then failed:

- After a restart or a drain, the VM returns to the phase ``running``.
- After a stop, it stays in the phase ``stopping``, until the guest powers off or a user forces, repeats or withdraws
  the stop.

The power is cut only if a machine that the guest needs is going down anyway, or if the request has asked for that.
"""

from typing import Final

from plasmacloud.vmc.model.lifecycle import restarts_in_place
from plasmacloud.vmc.model.records import Owner, Phase, Report, RunState, VmSpec

NOT_SHUT_DOWN: Final = "the guest did not shut down in time, and keeps running"


def is_drained(spec: VmSpec, owner: Owner) -> bool:
    """Return whether the controller has begun a shutdown, to which a user's earlier request does not apply."""
    return spec.running and bool(owner.next_host) and not restarts_in_place(spec, owner)


def cuts_power(spec: VmSpec | None, owner: Owner) -> bool:
    """Return whether a late guest is powered off even if its own host keeps running."""
    if spec is None or spec.uuid != owner.uuid:
        return True  # No request could ever end it.
    if owner.next_host == owner.host and not restarts_in_place(spec, owner):
        return True  # Only `controller.host_stops` shuts a guest down with no other host in view.
    return spec.power_off_late and not is_drained(spec, owner)


def attempt_number(spec: VmSpec, owner: Owner) -> int:
    """Return a positive number that differs for each attempt to shut down one guest."""
    return 1 + spec.repeated_stops + owner.failed_shutdowns


def has_missed_shutdown(spec: VmSpec | None, owner: Owner | None, report: Report | None) -> bool:
    """Return whether the current attempt to shut a guest down has failed."""
    if spec is None or owner is None or report is None or owner.phase is not Phase.STOPPING:
        return False
    if spec.force or cuts_power(spec, owner) or report.state is RunState.ENDED:
        return False
    attempt = owner.uuid, owner.generation, attempt_number(spec, owner)
    return (report.uuid, report.generation, report.missed_shutdown) == attempt

"""The incidents of a snapshot, and the steps of a failover."""

from typing import Final

import msgspec

from plasmacloud.base.units import format_elapsed
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.vmc.model.incidents import Incident, RecoveryState
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.lifecycle import Cause
from plasmacloud.vmc.model.records import Phase
from plasmacloud.vmc.tasks.incidents import current_incidents

_FAILURES: Final = frozenset(
    it.value for it in (Cause.HOST_LOST, Cause.HOST_RESTARTED, Cause.ENDED, Cause.WRITES_LOST, Cause.CUT_OFF)
)
_NAMED_HOSTS: Final = 5


class Step(msgspec.Struct, frozen=True, kw_only=True):
    """A step of a failover. ``took_ns`` is None until it starts, or if the time of the loss is unknown."""

    name: str
    says: str
    took_ns: int | None = None
    done: bool = False
    running: bool = False


def find_incidents(snapshot: Snapshot) -> list[Incident]:
    """Return all incidents, newest first."""
    return current_incidents(snapshot.incidents, snapshot.inventory, snapshot.moves, snapshot.lost_since_ns)


def describe_incident(incident: Incident) -> str:
    """Say what has happened to the host and its VMs."""
    if not incident.returns:
        return f"{incident.what}, and no VM had to move"
    took = f" in {format_elapsed(incident.took_ns)}" if incident.took_ns else ""
    return f"{incident.what}, {incident.back} of {len(incident.returns)} back{took}"


def steps(incident: Incident, now_ns: int) -> tuple[Step, ...]:
    """Return the detect, place, fence and boot steps for all VMs together, each timed from the end of the last."""
    moving = [each for each in incident.returns if each.way in (RecoveryState.MOVING, RecoveryState.BACK)]
    hosts = sorted({each.to for each in moving if each.to})
    fenced = bool(moving) and all(each.fenced_ns for each in moving)
    targets = ", ".join(hosts) if len(hosts) <= _NAMED_HOSTS else f"{len(hosts)} hosts"
    says = {
        "place": f"{_vms(len(moving))} to {targets}" if hosts else "waiting for the host to return, or for capacity",
        "fence": "proof: the host is fenced from the disks" if fenced else "waiting for the pool to fence the host",
        "boot": f"{incident.back} of {len(moving)} running",
    }
    word = f"confirmed dead by {incident.confirmed}" if incident.confirmed else "its lease expired"
    if incident.restarted:
        word = "the host restarted"
    found = [Step(name="detect", says=word, took_ns=incident.detected_ns - incident.began_ns, done=True)]
    end_ns, open_ = incident.detected_ns, True
    for name, moments in (
        ("place", [each.placed_ns for each in moving]),
        ("fence", [each.fenced_ns for each in moving]),
        ("boot", [each.back_ns for each in moving]),
    ):
        if not open_ or not moving:
            found.append(Step(name=name, says=""))
        elif all(moments):
            found.append(Step(name=name, says=says[name], took_ns=max(0, max(moments) - end_ns), done=True))
            end_ns = max(end_ns, *moments)
        else:
            open_ = False
            found.append(Step(name=name, says=says[name], took_ns=max(0, now_ns - end_ns), running=True))
    return tuple(step if incident.detected_ns else msgspec.structs.replace(step, took_ns=None) for step in found)


def awaits_restart(vm: Vm, inventory: Inventory) -> bool:
    """Return whether a failure, such as the reboot of its host, has ended a VM's guest and no new one runs yet."""
    if (owner := vm.owner) is None:
        return False
    if owner.phase in (Phase.FENCING, Phase.STARTING):
        return owner.cause in _FAILURES
    lease = inventory.hosts[owner.host].lease if owner.host in inventory.hosts else None
    return owner.phase in (Phase.RUNNING, Phase.MIGRATING) and (lease is None or lease.incarnation != owner.incarnation)


def _vms(count: int) -> str:
    return "1 VM" if count == 1 else f"{count} VMs"

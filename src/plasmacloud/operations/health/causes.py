"""Root causes: the fault of a machine that explains the other findings, with the action that ends it. No I/O.

No action here destroys anything. Silence cannot tell a dead machine from an unplugged one, so the steps for a machine
that is permanently lost are left to the runbooks.
"""

from collections.abc import Iterable, Iterator
from shlex import quote
from typing import Final

import msgspec

from plasmacloud.control.conditions import Condition, Effect
from plasmacloud.operations.health.advice import ABSENT_MEMBER, Advice
from plasmacloud.operations.health.conditions import find_conditions
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.operations.health.space import space_conditions
from plasmacloud.vmc.service.machine_loss import join_names


class RootCause(msgspec.Struct, frozen=True):
    """A fault that explains other findings. ``says`` follows the machine's name, and ends with the remedy."""

    machine: str
    kind: str
    says: str
    command: str


_CABLE: Final = "Check its cable, its NIC and its switch port"
_ABSENCE, _CONDITION = "machine-not-reporting", "host-condition"
_RULES: Final = {
    "carrier": ("link", _CONDITION, f"{_CABLE}; it rejoins by itself"),
    "link": ("link", _CONDITION, ""),
    "mtu": ("mtu", _CONDITION, "Set the same MTU on its interfaces and its switch port"),
    "packet-loss": ("packet-loss", _CONDITION, _CABLE),
    "clock": ("clock", "clock-skew", "Correct the wrong clock"),
    "certificate": ("certificate", "certificate-expiring", ""),
    "isolated": ("isolated", _ABSENCE, "Check its firewall and its switch port, and whether the others have power"),
    "space": ("space", "plasmapoolfull", "Enlarge that drive or free up space, but never delete PlasmaCloud's files"),
    "system-disk": ("drive", _CONDITION, ""),
    "drive": ("drive", "failing-disk", "Check the drive and the kernel log on that machine"),
    "slow-drive": ("slow-drive", _CONDITION, "Check the drive's load and health on that machine"),
    "uplink": ("link", _CONDITION, _CABLE),
    "server": ("role", _ABSENCE, "Unless it has just booted, start the service there"),
    "halt": ("role", "cluster-shut-down", ""),
    "role": ("role", _CONDITION, "The role restarts by itself; if that fails, read `journalctl -u plasma` there"),
    "agent": ("role", _CONDITION, ""),
    "qemu": ("role", _CONDITION, "Repair or reinstall its QEMU packages"),
    "kvm": ("role", _CONDITION, "Check /dev/kvm and the kernel log on that machine"),
    "roll-call": ("roll-call", "no-usable-disk", "Start it. Only if it is permanently lost, continue without it"),
    "disconnected": ("unreachable", _ABSENCE, "Unless it is just starting, check its firewall and its log"),
    "unreachable": ("unreachable", _ABSENCE, "Check its power, cable and switch port, or run `plasma status` on it"),
}
"""The cause, runbook and remedy for each kind of condition. An entry can explain later ones."""
_LAST_RESORTS: Final = {"isolated", "disconnected", "unreachable"}
_CUTS_OFF: Final = {"carrier", "clock", "certificate", "isolated", "server"}
_SYMPTOMS: Final = {*_CUTS_OFF, "link", "uplink", "role", "agent"}
"""The conditions that say nothing new about a machine that is cut off."""


def unreachable(machine: str, *, down: bool = False) -> Condition:
    message = "does not answer: it is off, frozen or cut off from the network"
    return Condition(machine=machine, kind="unreachable", message=message, down=down)


def recorded_faults(snapshot: Snapshot) -> Iterator[Condition]:
    """Yield the candidates for a cause that the store knows. Without a quorum, its records are outdated."""
    if not snapshot.has_quorum:
        return
    yield from filter(_may_be_cause, (*find_conditions(snapshot), *space_conditions(snapshot)))
    disks, silent = snapshot.disks, snapshot.store.silent if snapshot.store else []
    for server in disks.servers.values():
        if server.problem and not server.backend:
            message, command = f"has a failing disk ({server.problem})", "plasma pool list"
            yield Condition(machine=server.host or server.name, kind="drive", message=message, command=command)
    for name in sorted({name for it in disks.copies.values() for name in it.awaited} - disks.servers.keys()):
        vms = join_names(sorted(it.vm for it in disks.copies.values() if name in it.awaited))
        message = f"is an offline storage server that may have newer data than the restored store, so {vms} must wait"
        command = f"plasma pool end-roll-call {quote(name)}"
        yield Condition(machine=name, kind="roll-call", message=message, command=command, down=True)
    lost = {name for name, host in snapshot.inventory.hosts.items() if host.lease is None}
    for name in sorted({*silent, *lost, *snapshot.absent} - {status.name for status in snapshot.statuses}):
        yield unreachable(name, down=name in silent)


def explain(faults: Iterable[Condition], advice: Iterable[Advice]) -> tuple[tuple[RootCause, ...], tuple[Advice, ...]]:
    """Return the most fundamental fault of each machine, and advice that begins with these and omits their symptoms."""
    faults = sorted(filter(_may_be_cause, faults), key=lambda it: list(_RULES).index(it.kind))
    roots: dict[str, Condition] = {}
    shown: dict[tuple[str, str, str], Condition] = {}
    for fault in faults:
        root = roots.setdefault(fault.machine, fault)
        is_symptom = fault.kind in _LAST_RESORTS or (root.kind in _CUTS_OFF and fault.kind in _SYMPTOMS)
        if fault is root or not is_symptom:
            shown.setdefault((fault.machine, fault.kind, fault.subject), fault)

    def is_repeated(item: Advice) -> bool:
        topics = (ABSENT_MEMBER, *(it.topic for it in faults if it.machine == item.subject))
        return item.subject in roots and item.topic in topics

    items = {fault: _advice(fault) for fault in (*roots.values(), *shown.values())}
    causes = (RootCause(name, _RULES[it.kind][0], items[it].says, items[it].command) for name, it in roots.items())
    return tuple(causes), (*items.values(), *(it for it in advice if not is_repeated(it)))


def _may_be_cause(condition: Condition) -> bool:
    return condition.kind in _RULES and condition.effect.includes(Effect.WARN)


def _advice(fault: Condition) -> Advice:
    (_, runbook, remedy), command = _RULES[fault.kind], fault.command or "plasma cluster members"
    says = f"{fault.message}. {remedy}" if remedy else fault.message
    return Advice(
        subject=fault.machine, says=says, command=command, down=fault.down, runbook=runbook, topic=fault.topic
    )

"""The causes of waiting that lie in a VM's own limits or on its host, and what helps against each. Pure."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from plasmacloud.base.units import format_size
from plasmacloud.identity.actor import Actor
from plasmacloud.vmc.service.slowness.evidence import Cause, CauseKind, Evidence
from plasmacloud.vmc.service.visibility import sees_vm

NOTICEABLE: Final = 0.1
"""A cause is named if it costs this share of the time."""
DOMINANT: Final = 0.25
"""A user of a resource is blamed only if it has this share of what all the others use."""
_TOLERABLE: Final = 0.025
_WAKE_UPS: Final = 0.2
"""A guest that wakes up for each disk request waits up to this share for a CPU even on a host with idle ones."""
_LEAST_CORES: Final = 0.1


class Remedy(NamedTuple):
    """What helps. Only a caller who ``is_allowed`` to run the command is told of it, since it may name a neighbour."""

    advice: str
    command: str = ""
    is_allowed: bool = True


def cause(kind: CauseKind, share: float, says: str, culprit: str, *remedies: Remedy) -> Cause:
    """Return a cause with the first remedy that the caller may apply."""
    remedy = next((it for it in remedies if it.is_allowed), Remedy("Ask an operator of the cluster for help."))
    return Cause(kind=kind, share=share, says=says, culprit=culprit, advice=remedy.advice, command=remedy.command)


def reduced(use: float, share: float) -> float:
    """Return the part of a culprit's use at which a wait of this share should become tolerable."""
    return use * min(0.5, _TOLERABLE / max(share, _TOLERABLE))


def setting(actor: Actor, advice: str, vm: str, flags: str) -> Remedy:
    return Remedy(advice, f"plasma vm set {vm} {flags}", sees_vm(actor, vm) and actor.may("vm.put", vm))


def limit_causes(evidence: Evidence, actor: Actor) -> Iterator[Cause]:
    """Yield the waits for the VM's own limits."""
    vm, waits, limits = evidence.vm, evidence.usage.waits, evidence.limits
    disk_flags = {"--disk-iops 0": limits.disk_iops, "--disk-mibps 0": limits.disk_bytes_per_s}
    for kind, share, what, flags in (
        (CauseKind.CPU_LIMIT, waits.cpu_limit, "CPU", "--cpu-limit 0" if limits.cpus else ""),
        (CauseKind.DISK_LIMIT, waits.disk_limit, "disk", " ".join(flag for flag, on in disk_flags.items() if on)),
        (CauseKind.NETWORK_LIMIT, waits.network_limit, "network", "--net-limit 0" if limits.nic_bytes_per_s else ""),
    ):
        if share:
            remedy = setting(actor, "Raise or remove the limit.", vm, flags)
            says = f"It waited for its own {what} limit."
            yield cause(kind, share, says, vm, remedy if flags else Remedy("The limit has since been removed."))


def host_causes(evidence: Evidence, actor: Actor) -> Iterator[Cause]:
    """Yield the waits for the CPUs, the memory and the links of the VM's host."""
    vm, host, waits = evidence.vm, evidence.host, evidence.usage.waits
    move = Remedy("Move it to another host.", f"plasma vm migrate {vm}", actor.may("vm.migrate", vm))
    if not evidence.may_move:
        move = Remedy(f"It cannot move to another host, so only less load on {host} helps.")
    if waits.cpu:
        found = _cpu_cause(evidence, waits.cpu, actor, move)
        if found.kind is not CauseKind.BUSY_HOST or found.share >= _WAKE_UPS:
            yield found
    if waits.memory:
        yield cause(CauseKind.SWAP, waits.memory, f"It waited for memory that {host} has swapped out.", host, move)
    if waits.network:
        yield _network_cause(evidence, waits.network, actor, move)


def _cpu_cause(evidence: Evidence, share: float, actor: Actor, move: Remedy) -> Cause:
    host, uses = evidence.host, {name: it.cpu_cores or 0.0 for name, it in evidence.neighbours.items()}
    cores, name = max(((cores, name) for name, cores in uses.items()), default=(0.0, ""))
    programs = (evidence.host_usage.cpu_cores or 0.0) - (evidence.usage.cpu_cores or 0.0) - sum(uses.values())
    says = f"It waited for a CPU of {host}"
    if (own := evidence.usage.cpu_cores or 0.0) >= 1 and 0 <= sum(uses.values()) + programs < DOMINANT * own:
        remedy = Remedy("Only a host with more CPUs helps.")
        return cause(CauseKind.OWN_LOAD, share, f"{says}, which its own {own:.1f} cores fill.", evidence.vm, remedy)
    if cores <= _LEAST_CORES or cores < DOMINANT * (sum(uses.values()) + programs):
        users = "programs other than VMs" if programs > sum(uses.values()) else "many VMs"
        return cause(CauseKind.BUSY_HOST, share, f"{says}, which is busy with {users}.", host, move)
    if not sees_vm(actor, name):
        return cause(CauseKind.CPU_NEIGHBOUR, share, f"{says}, where another VM is busy.", "", move)
    limit = setting(actor, f"Limit {name}.", name, f"--cpu-limit {max(_LEAST_CORES, reduced(cores, share)):.1f}")
    return cause(CauseKind.CPU_NEIGHBOUR, share, f"{says}, where {name} uses {cores:.1f} cores.", name, limit, move)


def _network_cause(evidence: Evidence, share: float, actor: Actor, move: Remedy) -> Cause:
    uses = ((it.network_bytes_per_s or 0.0, name) for name, it in evidence.neighbours.items())
    (rate, name), own = max(uses, default=(0.0, "")), evidence.usage.network_bytes_per_s or 0.0
    says, total = f"It waited for a saturated link of {evidence.host}", evidence.host_usage.network_bytes_per_s or 0.0
    if own >= max(rate, total / 2):
        remedy = Remedy("Only less traffic or a faster link helps.")
        return cause(CauseKind.OWN_LOAD, share, f"{says}, which its own traffic fills.", evidence.vm, remedy)
    if rate < DOMINANT * (total - own):
        return cause(CauseKind.BUSY_LINK, share, f"{says}, which no single VM fills.", evidence.host, move)
    if not sees_vm(actor, name):
        return cause(CauseKind.NETWORK_NEIGHBOUR, share, f"{says}, on which another VM is busy.", "", move)
    limit = setting(actor, f"Limit {name}.", name, f"--net-limit {max(1, round(8e-6 * rate / 2))}Mbit")
    says = f"{says}, on which {name} transfers {format_size(int(rate))}/s."
    return cause(CauseKind.NETWORK_NEIGHBOUR, share, says, name, limit, move)

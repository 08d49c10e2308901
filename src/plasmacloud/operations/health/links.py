"""Combines the machines' link reports into conditions. Each names the machine that its faults have in common."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from typing import Final

from plasmacloud.cluster.conditions import RENEWAL
from plasmacloud.cluster.links.model import PROBE_PORT, Fault, LinkFault, LinkReport, Network
from plasmacloud.control.conditions import Condition, Effect
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.vmc.service.machine_loss import join_names

_COMMAND: Final = "plasma cluster links"
NO_ANSWER: Final = (Fault.SILENT, Fault.UNANSWERED)
_KINDS: Final = {Fault.LOSS: "packet-loss", Fault.MTU: "mtu"}

_Pairs = dict[frozenset[str], list[LinkFault]]


def find_link_conditions(snapshot: Snapshot) -> Iterator[Condition]:
    return link_conditions(_reports(snapshot))


def locked_out(machine: str, which: str = "an invalid") -> Condition:
    message = f"is locked out by {which} certificate: if its clock is right, {RENEWAL}"
    command = f"plasma pki renew {machine}.crt --dir /etc/plasma/pki"
    return Condition(machine=machine, kind="certificate", message=message, command=command)


def _reports(snapshot: Snapshot) -> dict[str, LinkReport]:
    return {status.name: status.links for status in snapshot.statuses if status.links is not None}


def link_conditions(reports: Mapping[str, LinkReport]) -> Iterator[Condition]:
    """Yield the conditions that follow from the reports of the live machines."""
    for machine, report in reports.items():
        if report.problem:
            yield Condition(machine=machine, kind="link-setup", message=report.problem, command=_COMMAND)
    for machine in {name for report in reports.values() for name in report.invalid_certificates} - reports.keys():
        yield locked_out(machine)
    for (network, fault), pairs in _confirmed(reports).items():
        while pairs:
            machine = Counter(sorted(name for pair in pairs for name in pair)).most_common(1)[0][0]
            by_peer = {min(pair - {machine}): pairs.pop(pair) for pair in list(pairs) if machine in pair}
            details = [each for both_ends in by_peer.values() for each in both_ends]
            yield Condition(
                machine=machine,
                kind=_KINDS.get(fault, "link"),
                subject=network.value,
                message=_describe(fault, network, join_names(sorted(by_peer)), details),
                effect=Effect.NOTE if fault is Fault.UNANSWERED else Effect.WARN,
                command=_COMMAND,
            )


def _confirmed(reports: Mapping[str, LinkReport]) -> dict[tuple[Network, Fault], _Pairs]:
    """Group the faults. Silence counts only if it is mutual, since a dead, frozen or older peer is silent too."""
    faults = [(machine, each) for machine, report in reports.items() for each in report.faults]
    silence = {(machine, each.peer): each.fault for machine, each in faults if each.fault in NO_ANSWER}
    groups: dict[tuple[Network, Fault], _Pairs] = defaultdict(dict)
    for machine, each in faults:
        fault = each.fault
        if fault in NO_ANSWER:
            if (each.peer, machine) not in silence:
                continue
            if silence[each.peer, machine] is Fault.SILENT:
                fault = Fault.SILENT
        groups[each.network, fault].setdefault(frozenset((machine, each.peer)), []).append(each)
    return groups


def _describe(fault: Fault, network: Network, peers: str, details: list[LinkFault]) -> str:
    where = f"{peers} on the {network} network"
    detours = {each.detour for each in details}
    detour = f"; the {details[0].detour} network carries the traffic" if len(detours) == 1 and all(detours) else ""
    match fault:
        case Fault.SILENT:
            return f"cannot reach {peers}, although each is running: check the network between them"
        case Fault.UNANSWERED:
            return f"cannot reach {peers} with link probes: check the network, and open UDP port {PROBE_PORT}"
        case Fault.DOWN:
            return f"cannot reach {where}{detour}"
        case Fault.MTU:
            size = min(each.mtu for each in details)
            return f"has an MTU mismatch with {where}: packets of {size} bytes are dropped{detour}"
        case Fault.LOSS:
            percent = sum(each.loss_percent for each in details) // len(details)
            return f"has packet loss to {where} (about {percent}% of round trips){detour}"

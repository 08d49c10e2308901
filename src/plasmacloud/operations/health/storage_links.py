"""Conditions of the network paths that carry disk traffic: from hosts to storage servers, and between those."""

from collections import defaultdict
from collections.abc import Iterator

from plasmacloud.control.conditions import Condition
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.vmc.model.storage_links import LinkState, StorageLinks


def storage_link_conditions(snapshot: Snapshot) -> Iterator[Condition]:
    """Yield the bad links. Those of a poorly connected machine are attributed to that machine alone."""
    servers, machines = snapshot.disks.servers, snapshot.disks.machines()
    links = StorageLinks({name: server.links for name, server in servers.items()}, machines)
    unreachable: dict[str, set[str]] = defaultdict(set)
    lossy: dict[str, set[str]] = defaultdict(set)
    for name, machine in machines.items():
        unreachable[machine] |= links.machines(name, LinkState.DOWN)
        lossy[machine] |= links.machines(name, LinkState.LOSSY)
    for host in snapshot.inventory.hosts.values():
        if host.ready and host.record is not None:
            reaches = host.record.reaches
            unreachable[host.name] |= {
                machines[name] for name, it in servers.items() if reaches.get(it.address) is False
            }
    yield from _conditions(unreachable, "storage-unreachable", "cannot reach the storage server on")
    yield from _conditions(lossy, "storage-packet-loss", "has heavy packet loss on its storage link to")


def _conditions(peers: dict[str, set[str]], kind: str, problem: str) -> Iterator[Condition]:
    """Name each link once, beginning with the machine that has the most."""
    named: set[tuple[str, str]] = set()
    for machine in sorted(peers, key=lambda name: (-len(peers[name]), name)):
        if others := sorted(peer for peer in peers[machine] if (peer, machine) not in named):
            named.update((machine, peer) for peer in others)
            yield Condition(
                machine=machine, kind=kind, message=f"{problem} {', '.join(others)}", command="plasma cluster links"
            )

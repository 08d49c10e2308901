"""Lists what this site provides to replicated VMs. The difference between two sites is what a takeover would lose."""

import zlib
from collections import defaultdict
from collections.abc import Iterator, Sequence

from plasmacloud.backup.jobs.model import BackupJob
from plasmacloud.backup.jobs.store import list_jobs
from plasmacloud.client import Client
from plasmacloud.common.network_model.records import TOPOLOGY
from plasmacloud.common.network_model.state import read_state
from plasmacloud.common.network_model.topology import Topology
from plasmacloud.identity.records import BINDINGS, EVERYWHERE, GROUP, GROUPS, Binding, Group
from plasmacloud.vmc.model.network_names import network_of
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.sites.records import Provisions, decode
from plasmacloud.vmc.sites.security_groups import rules_of


async def read_provisions(client: Client, specs: Sequence[VmSpec]) -> Provisions:
    jobs, topology = await list_jobs(client), (await read_state(client, TOPOLOGY)).confirmed
    groups = {GROUP + it.name: it.members for kv in await client.get(GROUPS, prefix=True) if (it := decode(kv, Group))}
    users = defaultdict[str, set[str]](set)
    for binding in filter(None, (decode(kv, Binding) for kv in await client.get(BINDINGS, prefix=True))):
        users[binding.project].update(groups.get(binding.subject, [binding.subject]))
    provisions = {spec.uuid: tuple(_of_vm(spec, jobs, topology)) for spec in specs}
    for project in sorted({spec.project for spec in specs}):
        provisions[project] = tuple(f"the user {name}" for name in sorted(users[project] | users[EVERYWHERE]))
    return provisions


def _of_vm(spec: VmSpec, jobs: Sequence[BackupJob], topology: Topology) -> Iterator[str]:
    if any(job.covers(f"vms/{spec.name}", spec) for job in jobs):
        yield "a backup job"
    if any(network_of(spec.segment) in router.networks for router in topology.router.values()):
        yield "a router"
    if any(floating.to == spec.name for floating in topology.floating.values()):
        yield "a floating address"
    for name, group in topology.groups_of(spec.name).items():
        yield f"the rules of the security group {name} (version {zlib.crc32(repr(rules_of(group)).encode()):08x})"
    yield from (f"the load balancer {name}" for name, it in topology.balancer.items() if spec.name in it.members)
    yield from (f"the shared address {name}" for name, it in topology.port.items() if spec.name in it.members)

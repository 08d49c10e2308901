"""What a cluster leaves open, and the plan for closing it. Only `read_openness` and `close_cluster` use the store."""

from collections.abc import Sequence

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.store_keys import HOSTS
from plasmacloud.client import Client, Txn, put
from plasmacloud.cluster import records
from plasmacloud.cluster.members import ListedMachine, list_machines
from plasmacloud.cluster.records import MachineRecord


class Openness(msgspec.Struct, frozen=True, kw_only=True):
    """The facts that decide whether a cluster can be closed.

    ``keys`` has the recorded key of each machine. ``servers`` names the store's members and the VM hosts.
    """

    closed: bool
    machines: tuple[ListedMachine, ...]
    keys: dict[str, str] = {}
    servers: frozenset[str] = frozenset()


def describe_openings(machines: Sequence[records.MachineStatus]) -> list[str]:
    """Describe what these machines leave open."""
    not_closed = [machine for machine in machines if not machine.closed]
    found = []
    if any("console" in machine.without_iam for machine in machines):
        found.append("every local user can control all VMs through the console")
    if any("api" in machine.without_iam for machine in not_closed):
        found.append("anyone can read the VM API")
    if not_closed:
        found.append("anyone can read /metrics")
        found.append(
            "every certificate, even a disabled user's or a former machine's, controls the store and the disks"
        )
    return found


def plan_closing(facts: Openness, own_key: str, *, force: bool) -> list[MachineRecord]:
    """Return the records that are missing for the running machines to keep their access. Raises `PlasmaError`."""
    running = [(machine, machine.status) for machine in facts.machines if machine.status is not None]
    if not running:
        raise PlasmaError("no machine runs `plasma server`", hint="create a cluster with `plasma cluster init`")
    if plain := [machine.name for machine, status in running if not status.certificate_until_ns]:
        raise PlasmaError(
            f"the cluster cannot be closed, because these machines have no certificate: {', '.join(plain)}",
            hint="set `pki` in their configuration files; see docs/cluster/tls.md",
        )
    if own_key not in {status.key for _, status in running}:
        raise PlasmaError("this certificate would lose its access", hint="run the command as root on a cluster machine")
    unknown = sorted(facts.servers - {machine.name for machine in facts.machines})
    if unknown and not force:
        raise PlasmaError(
            f"these store members or hosts are not known as machines, and would be locked out: {', '.join(unknown)}",
            hint="start `plasma server` on them, or pass --force",
        )
    return [
        MachineRecord(name=machine.name, address=machine.address, key=status.key, roles=machine.roles)
        for machine, status in running
        if facts.keys.get(machine.name) != status.key
    ]


async def read_openness(client: Client) -> Openness:
    """Read the facts from the store. Raises `ClientError`."""
    known = [records.decode(kv.value, MachineRecord) for kv in await client.get(records.MACHINES, prefix=True)]
    hosts = {kv.key.decode().removeprefix(HOSTS) for kv in await client.get(HOSTS, prefix=True)}
    return Openness(
        closed=(await client.get(records.CLOSED)).first is not None,
        machines=tuple(await list_machines(client)),
        keys={machine.name: machine.key for machine in known},
        servers=frozenset(hosts | {member.name for member in (await client.member_list()).members if member.name}),
    )


async def close_cluster(client: Client, missing: Sequence[MachineRecord]) -> None:
    """Record the ``missing`` machines and mark the cluster as closed, in one transaction. Raises `ClientError`."""
    written = (put(records.MACHINES + machine.name, records.encode(machine)) for machine in missing)
    await client.txn(Txn().then(*written, put(records.CLOSED, b"{}")))

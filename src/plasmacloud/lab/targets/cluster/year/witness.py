"""The year on two servers with a witness: its machines, its further checks, and the replacement of the witness."""

from collections.abc import Collection
from pathlib import Path
from typing import Any, Final

from plasmacloud.lab.targets.cluster.storm.operations.recovery import boot_new_machine
from plasmacloud.lab.targets.cluster.year.deployment import YearDeployment
from plasmacloud.lab.targets.cluster.year.state import Year
from plasmacloud.sandbox.network.base import both
from plasmacloud.sandbox.network.impairment import Impairment

_WITNESS: Final = "w"
_ZONES: Final = {"h1": "room-a", "h2": "room-b", _WITNESS: "witness"}
_SERVER_ROLES: Final = ("store", "pool", "host", "api", "identity", "backup")
_ROLES: Final = {"h1": _SERVER_ROLES, "h2": _SERVER_ROLES, _WITNESS: ("store",)}
_ROUND_TRIP_MS: Final = 50
"""The greatest distance of a witness that the manual allows."""


class WitnessDeployment(YearDeployment):
    """Each machine is a zone, and each server has enough memory for all guests."""

    machine_roles, witness, host_memory = _ROLES, _WITNESS, "5GiB"

    async def start(self) -> None:
        await super().start()
        links = [link for host in self.hosts for link in both(host, _WITNESS)]
        await self.machines.impair(links, Impairment(delay_ms=_ROUND_TRIP_MS / 2))
        for machine, zone in _ZONES.items():
            await self.set_up("cluster", "zone", "set", zone, machine)

    async def power_on(self, name: str, *command: str | Path) -> None:
        place = ("--witness",) if name == _WITNESS else ("--zone", _ZONES[name])
        await super().power_on(name, *command, *(place if command else ()))


def verdict_problem(status: Any, dispensable: Collection[str]) -> str:
    """Return a problem unless the status lets exactly these working machines die, both as hosts and as zones."""
    zones = sorted(zone["name"] for zone in status["zones"] if zone["alive"] and zone["may_die"])
    hosts = sorted(host["name"] for host in status["hosts"] if host["may_die"])
    if zones == sorted(_ZONES[it] for it in dispensable) and hosts == sorted({*dispensable} - {_WITNESS}):
        return ""
    return f"only {sorted(dispensable)} may die, but the status names the zones {zones} and the hosts {hosts}"


async def require_protection(year: Year) -> None:
    """Wait until any one zone may die, and the witness only votes. Raises `RoundFailed`."""
    storm, servers = year.storm, year.deployment.servers

    async def problem() -> str:
        witness, member = servers[_WITNESS].plan, await storm.api.store_status(_WITNESS)
        if member.get("leader") == member["header"]["member_id"]:
            return "the witness still leads the store"
        if (witness.pki / "ca.key").exists():
            return "the witness has the CA's key"
        if any(witness.store_endpoint in servers[host].store_endpoints() for host in year.deployment.hosts):
            return "the servers send store requests to the witness"
        return verdict_problem(await storm.api.get("/v1/status"), _ZONES)

    await storm.require("healing/witness", problem)


async def replace_witness(year: Year) -> None:
    """Lose the witness without warning, and join a new one. This excuses neither a restart nor a copy of a disk."""
    storm = year.storm

    async def unnoticed() -> str:
        if any(it["name"] == _WITNESS and it["status"] for it in await storm.api.get("/v1/cluster/machines")):
            return "the lost witness is still listed as running"
        return verdict_problem(await storm.api.get("/v1/status"), ())

    async def stalled() -> str:
        silent = ", ".join(vm for vm, disk in storm.disks.items() if not storm.has_written(disk.uuid, noticed_s))
        return silent and f"without the witness, these VMs write nothing: {silent}"

    async with year.deployment.in_use[_WITNESS]:
        storm.journal.write(f"    {await year.deployment.power_off([_WITNESS])}")
        await storm.require("truth/witness-lost", unnoticed)
        noticed_s = storm.now_s()
        await storm.require("truth/may-die", stalled, local=True)
        await boot_new_machine(storm, _WITNESS)

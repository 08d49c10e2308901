"""The end of a round: deleting everything must free all files, records, addresses and processes."""

import asyncio

import msgspec

from plasmacloud.lab.targets.cluster.storm.api import Unavailable
from plasmacloud.lab.targets.cluster.storm.deployment import DEFAULT_POOL, MACHINE_DIRECTORIES
from plasmacloud.lab.targets.cluster.storm.inventory import (
    IMAGE_PREFIX,
    read_facts,
)
from plasmacloud.lab.targets.cluster.storm.operations.identities import delete_project
from plasmacloud.lab.targets.cluster.storm.operations.networks import delete_resources
from plasmacloud.lab.targets.cluster.storm.operations.requests import change, send
from plasmacloud.lab.targets.cluster.storm.standbys import end_replication
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, Storm
from plasmacloud.sandbox.ceph import LocalCeph


async def delete_everything(storm: Storm) -> None:
    """Delete what the cluster lists, and record what remains. Raises `RoundFailed` unless the cluster is reusable."""

    async def undeleted() -> str:
        for entry in await storm.api.get("/v1/trash"):
            await send(storm, f"DELETE /v1/trash/{entry['id']}")
        vms = await storm.api.get("/v1/vms")
        for vm in vms:
            if vm["status"]["state"] != "deleting":
                await send(storm, f"DELETE /v1/vms/{vm['name']}?force=true&purge=true")
                removal = storm.facts.removal(f"vm/{vm['name']}")
                storm.facts.apply({key: None for key in removal if "/group/" not in key})  # Declared members stay.
        return "; ".join(f"{vm['name']} is {vm['status']['state']} ({vm['status']['reason']})" for vm in vms)

    async def refused() -> str:
        storm.facts.apply(dict.fromkeys(storm.facts) | await read_facts(storm.api))
        try:
            for image in await storm.api.get("/v1/images"):
                if image["name"].startswith((IMAGE_PREFIX, "restore")):
                    await change(storm, f"DELETE /v1/images/{image['name']}", None, {f"image/{image['name']}": None})
            await delete_resources(storm)
            await delete_project(storm)
        except NotApplicable as error:
            return str(error)
        return ", ".join(await read_facts(storm.api))

    if storm.is_replicated:
        await end_replication(storm)
    await storm.require("leftovers/undeletable-vm", undeleted)
    storm.disks.clear()
    for rule, problem in storm.facts.reconcile(await storm.read(lambda: read_facts(storm.api))):
        if rule.startswith("leftovers/"):
            storm.journal.check(rule, problem)
    await storm.require("leftovers/undeletable", refused)
    remains: dict[str, list[str]] = {}

    async def remaining() -> str:
        remains.update(await _remains(storm))
        return "".join(name for names in remains.values() for name in names)

    if (problem := await storm.persisting(remaining)) and not remains:
        raise Unavailable(problem)
    for kind, names in remains.items():
        storm.journal.check(f"leftovers/{kind}", f"after deleting everything: {', '.join(names[:6])}" if names else "")
        storm.deployment.known_leftovers.update(names)


def _awaits_lost_server(key: str, value: bytes, servers: set[str]) -> bool:
    """Return whether a record is kept so that a replaced drive deletes its replicas if it ever returns."""
    if key.startswith("v1/copies/"):
        record = msgspec.json.decode(value)
        return bool(record["deleted"] and record["holders"] and servers.isdisjoint(record["holders"]))
    return key.startswith("serials/") and key.rpartition("/")[2] not in servers


def refers_to(key: str, value: bytes, marks: list[str]) -> bool:
    """Return whether a record names one of these VMs. What a finished scrub has skipped is history, not a leftover."""
    if key.startswith(("v1/servers/", "server-reports/")):
        record = msgspec.json.decode(value)
        if scrub := record.get("scrub"):
            value = msgspec.json.encode(record | {"scrub": scrub | {"last": None}})
    return any(mark in f"{key} {value!r}" for mark in marks)


def _names_in_ceph(ceph: LocalCeph) -> list[str]:
    """Return the pool's images and all users."""
    users = msgspec.json.decode(ceph.run("ceph", "auth", "ls", "--format=json"))["auth_dump"]
    return [*ceph.run("rbd", "ls", f"{ceph.pool}/plasma-{DEFAULT_POOL}").split(), *(user["entity"] for user in users)]


async def _remains(storm: Storm) -> dict[str, list[str]]:
    deployment, known = storm.deployment, " ".join(storm.deployment.known_leftovers)
    marks = [uuid[:8] for uuid in storm.uuids if uuid[:8] not in known]
    records = {**await storm.api.keys("/plasmacloud/vmc/"), **await storm.api.keys("/plasmacloud/vnet/")}
    servers = {key.rpartition("/")[2] for key in records if key.startswith("v1/servers/")}
    records = {key: value for key, value in records.items() if not _awaits_lost_server(key, value, servers)}
    records = {key: value for key, value in records.items() if not key.startswith("site-tombstones/")}  # kept by design

    def files(*patterns: str) -> list[str]:
        globs = (f"{machine}/{pattern}" for machine in MACHINE_DIRECTORIES for pattern in patterns)
        paths = (path for glob in globs for path in deployment.directory.glob(glob))
        return [str(path.relative_to(deployment.directory)) for path in paths if not path.name.startswith(".")]

    remains = {
        "records": [key for key, value in records.items() if refers_to(key, value, marks)],
        "pool-files": files("pool/disks/*", "pool/snapshots/*", "pool/trash/*", f"pool/images/**/{IMAGE_PREFIX}*"),
        "host-files": files("host/vms/*"),
        "guests": [
            f"QEMU {pid} on {name}" for name in deployment.names for pid in deployment.processes(name, "guest=")
        ],
    }
    if deployment.ceph is not None:
        names = await asyncio.to_thread(_names_in_ceph, deployment.ceph)
        remains["ceph"] = [name for name in names if any(mark in name for mark in marks)]
    return {kind: sorted(set(names) - deployment.known_leftovers) for kind, names in remains.items()}

"""Adds and removes the pools whose disks are in Ceph."""

import math
import re
import secrets
from collections.abc import Callable, Collection
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.waiting import Polling
from plasmacloud.client import Client, Txn, delete, mod_revision, put
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.vmc.model.ceph_pools import CANNOT_CREATE_USERS, CEPH_CANDIDATES, CEPH_CHECKS, CEPH_POOLS, CephPool
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.records import POOLS, SERVERS, VMS, decode_record
from plasmacloud.vmc.model.replica_status import read_replica_status
from plasmacloud.vmc.model.storage_records import PoolRecord
from plasmacloud.vmc.model.trash import is_trashed
from plasmacloud.vmc.service.machine_loss import join_names
from plasmacloud.vmc.service.pool_capacity import POOL_ALLOCATIONS
from plasmacloud.vmc.service.vms import NoSuchPool, VmError, read_inventory
from plasmacloud.vmc.service.vms.live_inventory import read_records

CHECK_S: Final = 120.0
_POLL_S: Final = 0.2
_LEASE_S: Final = 30
_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,38}[a-z0-9])?")


async def add_pool(
    client: Client,
    pool: CephPool,
    *,
    replace: bool = False,
    take_over: bool = False,
    progress: Callable[[str], None] = lambda _text: None,
) -> PoolRecord | None:
    """Store a definition that works on every live host, and return the pool's record once those hosts serve it.

    None means that the definition is stored, but that not all hosts serve it yet. Raises `VmError` or `ConfigError`.
    """
    if not _NAME.fullmatch(pool.name):
        raise ConfigError(
            f"{pool.name!r} is not a valid pool name", hint="use up to 40 lower-case letters, digits and -"
        )
    if not 0 < pool.overcommit < math.inf:
        raise ConfigError(f"--overcommit {pool.overcommit:g} is not a positive number", hint="1 forbids overcommit")
    key = CEPH_POOLS + pool.name
    answer, inventory = await client.get(key), await read_inventory(client)
    if take_over:
        pool = msgspec.structs.replace(pool, takeover=f"{answer.header.cluster_id}:{secrets.token_hex(8)}")
    stored = answer.first
    before = None if stored is None else msgspec.json.decode(stored.value, type=CephPool)
    if before is not None:
        _check_replacement(before, pool, replace=replace)
    elif pool.name in inventory.pools or not all(
        copies.backend for copies in (await read_replica_status(client)).of(pool.name).values()
    ):
        raise VmError(f"storage servers already provide a pool named {pool.name!r}", hint="choose another name")
    hosts = {name for name, host in inventory.hosts.items() if host.ready}
    if not hosts:
        raise VmError("no host is alive to check the access to Ceph", hint="see `plasma host list`")
    for name in sorted(inventory.hosts.keys() - hosts):
        progress(f"{name}: not checked, because it is down")
    pool = await _checked(client, hosts, before, pool, progress)
    unchanged = mod_revision(key) == (stored.mod_revision if stored else 0)
    result = await client.txn(Txn().when(unchanged).then(put(key, rewrite(stored, pool))))
    if not result.succeeded:
        raise VmError(f"another command has changed the pool {pool.name!r} meanwhile", hint="try again")
    async for _ in Polling(CHECK_S, _POLL_S):
        servers = await client.get(f"{SERVERS}{pool.name}/", prefix=True)
        advertised = (await client.get(POOLS + pool.name)).first
        if advertised and sum(server.mod_revision > result.header.revision for server in servers) >= len(hosts):
            record = decode_record(advertised.value, PoolRecord)
            if hosts.issubset(record.hosts or ()):
                return record
    return None


def _check_replacement(before: CephPool, after: CephPool, *, replace: bool) -> None:
    key = before.key or after.key  # An unencrypted backup restores the pool without its key.
    same = msgspec.structs.replace(before, key=key, takeover=after.takeover, shared_key=after.shared_key)
    if same != after and not replace:
        raise VmError(f"the pool {after.name!r} already exists", hint="pass --replace to change its key or monitors")
    clusters = {each.options["fsid"] for each in (before, after) if "fsid" in each.options}
    if before.ceph_pool != after.ceph_pool or len(clusters) > 1:
        hint = "add another pool, and use `plasma vm move`"
        raise VmError(f"the pool {after.name!r} cannot change to another Ceph pool or cluster", hint=hint)


async def _checked(
    client: Client, hosts: Collection[str], before: CephPool | None, pool: CephPool, progress: Callable[[str], None]
) -> CephPool:
    """Return the definition that works on all hosts. A pool whose guests are confined never loses that."""
    problems = await _check_from(client, hosts, pool, progress)
    if CANNOT_CREATE_USERS in problems.values() and (before is None or before.shared_key):
        pool = msgspec.structs.replace(pool, shared_key=True)
        progress(
            "warning: every QEMU will get this key, so a guest that takes control of its QEMU can read and change "
            "all disks that the key reaches, and can blocklist other clients"
        )
        problems = await _check_from(client, hosts, pool, progress)
    if failed := sorted(host for host, problem in problems.items() if problem):
        raise VmError(
            f"{join_names(failed)} cannot use the Ceph pool {pool.ceph_pool!r}: {problems[failed[0]]}",
            hint="nothing was changed; `plasma pool add --help` lists what the hosts and the key need",
        )
    return pool


async def _check_from(
    client: Client, hosts: Collection[str], pool: CephPool, progress: Callable[[str], None]
) -> dict[str, str]:
    """Return each host's problem with a candidate. A lease removes its key if this command is interrupted."""
    check, problems = secrets.token_hex(8), dict[str, str]()
    progress(f"checking the access to Ceph from {join_names(sorted(hosts))}")
    async with client.lease(_LEASE_S) as lease:
        await client.put(CEPH_CANDIDATES + check, msgspec.json.encode(pool), lease=lease.id)
        async for _ in Polling(CHECK_S, _POLL_S):
            for result in await client.get(f"{CEPH_CHECKS}{check}/", prefix=True):
                if (host := result.key.decode().rpartition("/")[2]) not in problems:
                    problems[host] = result.value.decode()
                    progress(f"{host}: {problems[host] or 'ok'}")
            if problems.keys() >= set(hosts):
                break
    return dict.fromkeys(hosts, f"no answer within {CHECK_S:g} s") | problems


async def remove_pool(client: Client, name: str) -> None:
    """Forget a pool that has no VMs. Nothing is deleted in Ceph. Raises `VmError`."""
    if (await client.get(CEPH_POOLS + name)).first is None:
        hint = "a pool of storage servers disappears when they stop; see `plasma pool list`"
        raise NoSuchPool(f"there is no Ceph pool {name!r}", hint=hint)
    allocations = POOL_ALLOCATIONS + name
    latest = (await client.get(allocations)).first
    inventory = InventoryReader(with_trash=True).read(await read_records(client, VMS))
    users = [vm.name for vm in inventory.vms.values() if vm.spec and vm.spec.pool == name]
    if vms := [each for each in users if not is_trashed(each)]:
        hint = "delete those VMs with --purge, or use `plasma vm move`"
        raise VmError(f"the pool {name!r} still has the disks of {join_names(vms)}", hint=hint)
    if users:  # Nothing could restore or purge them afterwards, so their data would stay in Ceph.
        hint = "purge them with `plasma trash purge`, and wait until the pool has deleted them"
        raise VmError(f"the pool {name!r} still has the disks of VMs that are in the trash", hint=hint)
    unused = mod_revision(allocations) == (latest.mod_revision if latest else 0)
    removal = delete(CEPH_POOLS + name), delete(POOLS + name), delete(f"{SERVERS}{name}/", prefix=True)
    if not (await client.txn(Txn().when(unused).then(*removal, put(allocations, b"")))).succeeded:
        raise VmError(f"a VM has just been created in the pool {name!r}")

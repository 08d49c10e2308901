"""The commands of three ChainFire members, beside etcdctl on three members of etcd."""

import contextlib
import random
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Final

from bench._recorded_cluster import write_records
from bench._services import Servers
from bench.features.cases import CLI, Area, Case, Reference, cli, shell, write
from bench.features.installed import ONE_KEY
from bench.features.standalone import served
from bench.features.system import System
from bench.harness import HOST, Cluster, chainfire_cluster, etcd_cluster
from plasmacloud.client import Client

_KEYS: Final = 2000


@contextlib.asynccontextmanager
async def _filled(directory: Path, make: Callable[[Path], Cluster], keys: int) -> AsyncIterator[System]:
    def start(servers: Servers) -> None:
        cluster = make(servers.directory)
        servers.callback(cluster.stop)
        cluster.start()
        servers.processes += cluster.nodes
        servers.endpoints = [f"{HOST}:{it.client}" for it in cluster.ports]

    start.__name__, chance = make.__name__, random.Random(1)
    async with served(directory, start) as (system, servers), Client(servers.endpoints, timeout=60) as client:
        await write_records(client, {f"key/{it}": chance.randbytes(50).hex().encode() for it in range(keys)})
        system.values["endpoints"] = ",".join(servers.endpoints)
        system.values["first"] = servers.endpoints[0]
        yield system


@contextlib.asynccontextmanager
async def key_stores(directory: Path, scale: int) -> AsyncIterator[System]:
    async with contextlib.AsyncExitStack() as stack:
        ours = await stack.enter_async_context(_filled(directory, chainfire_cluster, _KEYS * scale))
        ours.peer = await stack.enter_async_context(_filled(directory, etcd_cluster, _KEYS * scale))
        ours.values["etcd"] = ours.peer.values["first"]
        yield ours


def _both(title: str, arguments: str, theirs: str, expect: str = "") -> Case:
    endpoints = "$first" if theirs.startswith("snapshot") else "$endpoints"
    peer = Reference("etcdctl", shell(f"ETCDCTL_API=3 exec etcdctl --endpoints {endpoints} {theirs}"), "etcdctl")
    return cli(f"{title} {arguments}", beside=peer, expect=expect, title=title)


AREA: Final = Area(
    key_stores,
    _KEYS,
    "keys",
    (
        _both("kv put", "greeting hello", "put greeting hello"),
        _both("kv get", "greeting", "get greeting", "hello"),
        _both("kv get --prefix", "key/", "get --prefix key/", "key/1999"),
        _both("kv del", "greeting", "del greeting"),
        _both("lock", "job true", "lock job true"),
        _both("chainfire status", "", "endpoint status"),
        _both("chainfire snapshot save", "ours.snapshot", "snapshot save theirs.snapshot"),
        write("txn.json", '{"success": [{"put": {"key": "a", "value": "b"}}]}'),
        write("secret", "a long password"),
        cli("kv txn --file txn.json"),
        cli("kv watch key/ --prefix --from-revision 2 --count 15"),
        cli("kv compact 3"),
        cli("kv lease grant 10m --id 7"),
        cli("kv lease keep-alive 7 --once"),
        cli("kv lease show 7"),
        cli("kv lease list"),
        cli("kv lease revoke 7"),
        cli("chainfire members"),
        cli("chainfire import $etcd --replace"),
        cli("chainfire snapshot status ours.snapshot"),
        cli("chainfire snapshot restore ours.snapshot --name new --data-dir new --cluster-token new"),
        cli("chainfire role add reader"),
        cli("chainfire role grant reader read key/ --prefix"),
        cli("chainfire role show reader"),
        cli("chainfire role list"),
        cli("chainfire user add ann --new-password-file secret"),
        cli("chainfire user passwd ann --new-password-file secret"),
        cli("chainfire user grant ann reader"),
        cli("chainfire user show ann"),
        cli("chainfire user list"),
        cli("chainfire user revoke ann reader"),
        cli("chainfire user delete ann"),
        cli("chainfire role revoke reader key/ --prefix"),
        cli("chainfire role delete reader"),
        cli("chainfire move-leader n2"),
        cli("chainfire auth status"),
        cli("chainfire auth enable --new-password-file secret"),
        cli("--user root --password-file secret chainfire auth disable"),
    ),
    {CLI: ONE_KEY},
)

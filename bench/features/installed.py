"""The stage of most areas: an installed cluster with TLS and IAM, to which the records of a large one can be added.

The machine n1 has the default roles and the only store member. n2 is a second host and storage server, and n3 serves
the pool ``second``. The recorded hosts and their VMs are in the pool ``recorded``, and send no requests.
"""

import contextlib
import json
import random
import ssl
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Final

import aiohttp
import msgspec

from bench._recorded_cluster import VMS_PER_HOST, recorded_cluster, write_records
from bench.features.cases import CLI, READS, Case, Reference, api, cli, command_floor, iam, send, untimed
from bench.features.system import System
from plasmacloud.backup.encryption import make_key
from plasmacloud.base.process import free_ports
from plasmacloud.base.tls import ClientTls
from plasmacloud.client import Client
from plasmacloud.cluster.roles import API_PORT, CONSOLE_PORT, IDENTITY_PORT
from plasmacloud.sandbox.cloud.local_cloud import LocalCloud
from plasmacloud.sandbox.cloud.plan import DEFAULT_ROLES, LONG_TIMERS, CloudPlan, MachinePlan, roles
from plasmacloud.vmc.model.records import VMS

RECORDED_VMS: Final = 5 * VMS_PER_HOST
"""The recorded VMs at scale 1."""


def _plan(directory: Path, network: str) -> CloudPlan:
    backup = {"to": directory / "nas", "key-file": directory / "backup.key", "store-only": True}
    tables = {
        "n1": roles(*DEFAULT_ROLES, backup=backup),
        "n2": roles("pool", "host"),
        "n3": roles(pool={"name": "second", "replicas": 1}),
    }
    machines = (
        MachinePlan(name, f"{network}.{name[1]}", directory / name, each, environment=LONG_TIMERS)
        for name, each in tables.items()
    )
    return CloudPlan(tuple(machines), auto_repair="off")


@contextlib.asynccontextmanager
async def installed_cluster(directory: Path, _scale: int) -> AsyncIterator[System]:
    network = "127.{}.{}".format(*divmod(free_ports(1)[0], 256))
    plan = _plan(directory, network)
    first = plan.founder
    (directory / "nas").mkdir()
    make_key(directory / "backup.key")
    async with contextlib.AsyncExitStack() as stack:
        cloud = stack.enter_context(contextlib.closing(LocalCloud(plan, directory)))
        await cloud.start()
        tls = ssl.create_default_context(cafile=first.tls.authority)
        tls.load_cert_chain(first.tls.certificate, first.tls.key)  # The store's metrics need it.
        ports = {"api": API_PORT, "iam": IDENTITY_PORT, "console": CONSOLE_PORT}
        system = System(
            directory,
            await stack.enter_async_context(aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=tls))),
            [server.process.pid for server in cloud.servers.values()],
            [f"https://{first.store_endpoint}"],
            cloud.command()[1],
            {name: f"https://{first.address}:{port}" for name, port in ports.items()},
            await stack.enter_async_context(Client(first.store_endpoint, tls=ClientTls(first.tls), timeout=60)),
        )
        system.values |= {"network": network, "ca": str(first.tls.authority), "password_file": str(cloud.password_file)}
        system.values |= {"directory": str(directory), "password": cloud.password_file.read_text()}
        yield system


async def _log_in(system: System) -> str:
    """Get a new access token, which lasts only some minutes."""
    asked = json.dumps({"grant_type": "password", "username": "admin", "password": system.values["password"]})
    answer = await send(system, "POST", system.expand("$iam/v1/token"), asked, {"content-type": "application/json"})
    system.values["token"] = json.loads(answer)["access_token"]
    return ""


async def _add_recorded_vms(system: System) -> str:
    assert system.store
    if not (await system.store.get(VMS + "vm0000")).kvs:
        hosts = int(system.values["size"]) // VMS_PER_HOST
        addresses = [f"{system.values['network']}.{10 + number}:10809" for number in range(hosts)]
        await write_records(system.store, recorded_cluster(addresses, "recorded"))
    return ""


async def _read_vms(system: System) -> str:
    assert system.store
    stored = await system.store.get(VMS, prefix=True)
    return msgspec.json.encode([msgspec.json.decode(each.value) for each in stored]).decode()


async def _read_vm(system: System) -> str:
    assert system.store
    return str(await system.store.get(VMS + "vm0000"))


def write_disk(path: Path, mib: int) -> None:
    """Write a disk that compresses to about a half, and whose boot sector halts the guest."""
    chance = random.Random(mib)
    log = b"".join(b"%d GET /items/%d 200\n" % (line // 7, line % 90) for line in range(50_000))
    with path.open("wb") as file:
        for _ in range(16 * mib):
            at = chance.randrange(len(log) - (32 << 10))
            file.write(chance.randbytes(32 << 10) + log[at : at + (32 << 10)])
        file.seek(0)
        file.write(b"\xf4\xeb\xfd".ljust(510, b"\0") + b"\x55\xaa")


LOG_IN: Final = Case("", "log in", _log_in)
RECORDS: Final = Case("", "add the recorded VMs", _add_recorded_vms)
PLASMA_LOGIN: Final = cli("login admin --server $iam --ca $ca --password-file $password_file", login=True)
LOGGED_IN: Final = untimed(PLASMA_LOGIN)
ALL_RECORDS: Final = Reference("the VMs' records", Case("store", "read and encode all VMs", _read_vms, READS))
"""The floor of a request about every VM: their settings are read from the store, decoded and encoded."""
ONE_RECORD: Final = Reference("one record", Case("store", "read one VM", _read_vm, READS))
ONE_KEY: Final = command_floor("kv get", cli("kv get absent", exits=(0, 1)))
_ONE_SETTING: Final = Reference("one setting", api("GET /v1/cluster/resync-rate"))
FLOORS: Final = dict.fromkeys(("HTTP", "EC2", "console"), _ONE_SETTING) | dict.fromkeys((CLI, f"{CLI}, login"), ONE_KEY)
ONE_WRITE: Final = Reference(
    "one changed setting", replace(iam("PUT /v1/projects/floor", {"description": "$i"}), repeats=10)
)
"""The floor of a request that changes something."""

"""What a cluster's size costs two installed machines, which run beside the records of further hosts and VMs.

The first machine has all default roles, the only store member and an open console. The second has the default roles of
any later machine. Prometheus scrapes both as `plasma cluster monitoring` sets it up. The recorded hosts send no
requests, so their load on the store and their link probes are missing.
"""

import asyncio
import contextlib
import itertools
import resource
import shutil
import socket
import ssl
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final

import aiohttp
import msgspec

from bench._recorded_cluster import VMS_PER_HOST, recorded_cluster, write_records
from bench.harness import BenchError
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.tls import ClientTls
from plasmacloud.base.waiting import Polling
from plasmacloud.client import Client
from plasmacloud.cluster.join.admission import USUAL_ROLES
from plasmacloud.cluster.roles import API_PORT, CLUSTER_PORT, CONSOLE_PORT
from plasmacloud.sandbox.cloud.local_cloud import LocalCloud
from plasmacloud.sandbox.cloud.plan import CloudPlan, MachinePlan, roles
from plasmacloud.vmc.model.records import SERVERS, VMS
from plasmacloud.vmc.model.replica_status import SERVER_REPORTS

_REQUESTS: Final = 9
_SETTLE_S: Final = 65.0
"""By this time, a console without a viewer has stopped refreshing its pages."""
_IDLE_S: Final = 30.0
_SURVEY_S: Final = 300.0
"""A storage server whose disks grow rewrites its usage at this interval."""


def measure_clusters(directory: Path | None, sizes: Sequence[int]) -> dict[str, dict[str, float]]:
    """Return each figure for each number of recorded hosts. Raises `BenchError`.

    The clusters are idle at the same time, but take turns to start and to answer requests.
    """

    async def measure_all() -> list[dict[str, float]]:
        turn, together = asyncio.Lock(), asyncio.Barrier(len(sizes))
        return await asyncio.gather(*(_measure_cluster(directory, hosts, turn, together) for hosts in sizes))

    if not all(2 <= hosts <= 250 for hosts in sizes):
        raise BenchError("the number of hosts must be between 2 and 250")
    if not shutil.which("prometheus"):
        raise BenchError("prometheus is not installed", hint="apt-get install prometheus")
    rows: dict[str, dict[str, float]] = {}
    for hosts, figures in zip(sizes, asyncio.run(measure_all()), strict=True):
        for name, value in figures.items():
            rows.setdefault(name, {})[f"{hosts} hosts, {hosts * VMS_PER_HOST} VMs"] = value
    return rows


async def _measure_cluster(
    directory: Path | None, hosts: int, turn: asyncio.Lock, together: asyncio.Barrier
) -> dict[str, float]:
    async with contextlib.AsyncExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=directory)))
        network = "127.{}.{}".format(*divmod(free_ports(1)[0], 256))
        first = MachinePlan("n1", f"{network}.1", root / "n1")
        second = MachinePlan("n2", f"{network}.2", root / "n2", roles(*USUAL_ROLES))
        cloud = stack.enter_context(contextlib.closing(LocalCloud(CloudPlan((first, second)), root)))
        async with turn:
            await cloud.start()
        await cloud.plasma("cluster", "migration", "set", "--auto-repair", "off")
        token, prometheus = await _start_prometheus(cloud, root / "prometheus", stack)
        client = await stack.enter_async_context(Client(first.store_endpoint, tls=ClientTls(first.tls), timeout=60))
        closed = [stack.enter_context(socket.socket()) for _ in range(hosts)]  # These refuse every connection.
        for number, each in enumerate(closed, 3):
            each.bind((f"{network}.{number}", 0))
        await write_records(client, recorded_cluster(["{}:{}".format(*each.getsockname()) for each in closed]))
        connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=first.tls.authority))
        http = aiohttp.ClientSession(
            connector=connector,
            headers={"Authorization": f"Bearer {token}"},
            raise_for_status=True,
            timeout=aiohttp.ClientTimeout(sock_read=60),
        )
        await stack.enter_async_context(http)
        load = [asyncio.create_task(it) for it in (_watch_console(http, first), _report_usage(client, hosts))]
        stack.push_async_callback(cancel_all, *load)
        await together.wait()
        idle = await _measure_idle(cloud)
        async with turn:
            figures = await _measure_requests(cloud, client, http) | idle
        await together.wait()  # A shutdown would disturb the other measurements.
        for task in filter(asyncio.Task.done, load):
            raise BenchError(f"the background load has ended: {task.exception()!r}")
        async for _ in Polling(30, 1):
            async with http.get(f"{prometheus}/api/v1/query?query=plasma_vmc_assessed_revision>0") as answer:
                if len((await answer.json())["data"]["result"]) == len(cloud.servers):
                    return figures
        raise BenchError("Prometheus has not received the assessment from both machines")


async def _start_prometheus(cloud: LocalCloud, folder: Path, stack: contextlib.AsyncExitStack) -> tuple[str, str]:
    """Follow the manual, and return the token and the URL of Prometheus."""
    await cloud.plasma("cluster", "monitoring", folder)
    await cloud.plasma("iam", "user", "create", "prometheus", "--machine")
    await cloud.plasma("iam", "bind", "prometheus", "viewer", "*")
    token = max((await cloud.plasma("token", "create", "--user", "prometheus")).split(), key=len)
    (folder / "token").write_text(token)
    shutil.copy(cloud.plan.founder.pki / "ca.crt", folder)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    flags = (
        f"--config.file={folder}/prometheus.yml",
        f"--storage.tsdb.path={folder}/data",
        f"--web.listen-address={address}",
    )
    process = ManagedProcess("prometheus", ["prometheus", *flags], log_path=folder / "log")
    stack.callback(process.kill)
    process.start()
    return token, f"http://{address}"


async def _watch_console(http: aiohttp.ClientSession, machine: MachinePlan) -> None:
    async with http.get(f"https://{machine.address}:{CONSOLE_PORT}/live?page=/") as stream:
        async for _ in stream.content.iter_any():
            pass


async def _report_usage(client: Client, hosts: int) -> None:
    for number, stored in enumerate(itertools.cycle(await client.get(f"{SERVERS}default/r", prefix=True))):
        server = msgspec.json.decode(stored.value)
        server["file_systems"][0]["free_bytes"] -= (number + 1) << 20
        await client.put(SERVER_REPORTS + stored.key.decode().removeprefix(SERVERS), msgspec.json.encode(server))
        await asyncio.sleep(_SURVEY_S / hosts)


async def _measure_idle(cloud: LocalCloud) -> dict[str, float]:
    await asyncio.sleep(_SETTLE_S)
    began = cpu_seconds(cloud)
    await asyncio.sleep(_IDLE_S)
    shares = {name: 100 * (cpu_s - began[name]) / _IDLE_S for name, cpu_s in cpu_seconds(cloud).items()}
    print("idle:", "; ".join(f"{name} {share:.1f} %" for name, share in shares.items()), file=sys.stderr)
    return {f"idle {name} (% of a core)": shares[name] for name in cloud.servers}


async def _measure_requests(cloud: LocalCloud, client: Client, http: aiohttp.ClientSession) -> dict[str, float]:
    address, other_vm = cloud.plan.machines[1].address, (await client.get(VMS + "vm0001")).kvs[0]

    async def median_ms(port: int, path: str, before: Callable[[], Awaitable[object]]) -> float:
        costs = []
        for _ in range(_REQUESTS):
            await before()
            began = cpu_seconds(cloud)
            async with http.get(f"https://{address}:{port}{path}") as answer:
                await answer.read()
            ended = cpu_seconds(cloud)
            costs.append(sum(ended[role] - began[role] for role in ("n1 store", "n2 api", "n2 cluster")))
        return 1000 * statistics.median(costs)

    async def change() -> None:
        await client.put(other_vm.key, other_vm.value)
        await asyncio.sleep(0.5)

    return {
        "status: CPU (ms)": 1000 * statistics.median([await _status_cpu_s(cloud) for _ in range(3)]),
        "scrape: CPU (ms)": await median_ms(CLUSTER_PORT, "/metrics", lambda: asyncio.sleep(0.5)),
        "one VM: CPU (ms)": await median_ms(API_PORT, "/v1/vms/vm0000", lambda: asyncio.sleep(0.5)),
        "one VM after a change: CPU (ms)": await median_ms(API_PORT, "/v1/vms/vm0000", change),
    }


async def _status_cpu_s(cloud: LocalCloud) -> float:
    began_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    if "VMs up" not in (output := (await cloud.run("status", on="n2")).output):
        raise BenchError(f"plasma status has failed: {output}")
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - began_s


def cpu_seconds(cloud: LocalCloud) -> dict[str, float]:
    """Return the CPU time of each machine, and of each of its roles."""
    times = {}
    for name, server in cloud.servers.items():
        times[name] = _tree_cpu_s(server.process.pid)
        times |= {f"{name} {role}": _tree_cpu_s(status.pid) for role, status in server.roles().items()}
    return times


def _tree_cpu_s(pid: int) -> float:
    with contextlib.suppress(OSError):  # A short-lived child may have ended.
        children = [int(it) for task in Path(f"/proc/{pid}/task").glob("*/children") for it in task.read_text().split()]
        return time.clock_gettime(~pid << 3 | 2) + sum(map(_tree_cpu_s, children))  # See clock_getcpuclockid(3).
    return 0.0

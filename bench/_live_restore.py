"""The time from `plasma vm backup restore --live` until the guest runs, on three machines without TLS."""

import asyncio
import contextlib
import os
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

from bench.harness import BenchError
from plasmacloud.base.address import parse_address
from plasmacloud.base.process import free_ports
from plasmacloud.base.waiting import wait_until
from plasmacloud.client import Client
from plasmacloud.sandbox.cloud.local_cloud import LocalCloud
from plasmacloud.sandbox.cloud.plan import CloudPlan, MachinePlan, roles
from plasmacloud.vmc.model.live_restores import ARRIVALS
from plasmacloud.vmc.model.records import EXPORTS, REPORTS, Report, decode_record
from plasmacloud.vmc.model.storage_records import Export
from plasmacloud.vmc.storage.builtin.engine.link import Link, dial
from plasmacloud.vmc.storage.shared.nbd import wire

_MIB: Final = 1 << 20
_WITHIN_S: Final = 900.0


async def _until(condition: Callable[[], Awaitable[bool]]) -> None:
    if not await wait_until(condition, _WITHIN_S, 0.02):
        raise BenchError(f"timed out waiting for {condition.__name__}")


async def show_live_restores(parent: Path | None, size_mib: int) -> None:
    """Restore a tenth of ``size_mib``, all of it, and a tenth that is spread over 4 TiB."""
    with tempfile.TemporaryDirectory(dir=parent) as directory:
        root, network = Path(directory), "127.{}.{}".format(*divmod(free_ports(1)[0], 256))
        (root / "nas").mkdir()
        backup = {"to": root / "nas", "store-only": True, "unencrypted": True}
        tables = roles("store", "host", pool={"overcommit": 100_000}, backup=backup)
        plans = [MachinePlan(f"n{it}", f"{network}.{it}", root / f"n{it}", tables) for it in (1, 2, 3)]
        with contextlib.closing(LocalCloud(CloudPlan(tuple(plans), tls=False), root, timeout_s=_WITHIN_S)) as cloud:
            await cloud.start()
            async with Client(plans[0].store_endpoint, timeout=60) as client:
                cases = (size_mib // 10, size_mib // 10), (size_mib, size_mib), (size_mib // 10, 4 << 20)
                for number, (data_mib, disk_mib) in enumerate(cases):
                    await _back_up(cloud, client, f"vm{number}", data_mib, disk_mib)
                    times = await _restore(cloud, client, f"vm{number}", root)
                    print(f"live restore of {data_mib} MiB on a disk of {disk_mib} MiB: {times}", flush=True)


async def _back_up(cloud: LocalCloud, client: Client, vm: str, data_mib: int, disk_mib: int) -> None:
    await cloud.plasma("vm", "create", "ticker", vm, "--disk", "0", "--disk", f"{disk_mib}MiB,name=data")
    export = decode_record((await client.get(EXPORTS + vm)).kvs[0].value, Export)
    link = Link(dial(parse_address(export.address), f"{export.name}.data", None), lambda _: None, strict=False)
    for index in range(data_mib):
        link.ask(wire.WRITE, index * (disk_mib // data_mib) * _MIB, _MIB, os.urandom(_MIB)).get()
    link.release()
    await cloud.plasma("vm", "backup", "create", vm)
    await cloud.plasma("vm", "delete", vm, "--force", "--purge")


async def _restore(cloud: LocalCloud, client: Client, vm: str, root: Path) -> str:
    name, logs, began_ns = f"{vm}-restored", f"n*/host/vms/{vm}-restored-*.console", time.time_ns()

    async def guest_prints() -> bool:  # It does so after it has read its boot sector and written to its disk.
        return any(b"\n" in file.read_bytes() for file in await asyncio.to_thread(lambda: list(root.glob(logs))))

    async def all_has_arrived() -> bool:
        return ARRIVALS not in decode_record((await client.get(EXPORTS + name)).kvs[0].value, Export).volumes

    await cloud.plasma("vm", "backup", "restore", vm, "--as", name, "--live")
    times_ns = [decode_record((await client.get(REPORTS + name)).kvs[0].value, Report).running_ns]
    for condition in (guest_prints, all_has_arrived):
        await _until(condition)
        times_ns.append(time.time_ns())
    await cloud.plasma("vm", "delete", name, "--force", "--purge")
    seconds = ((each - began_ns) / 1e9 for each in times_ns)
    return "first instruction after {:.1f} s, first write after {:.1f} s, complete after {:.1f} s".format(*seconds)

"""Hosts and a pool that exist in the store only: they say at once that a VM's disk is open and that it runs."""

import asyncio
import time
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import Final, Self

from plasmacloud.client import Client, Txn, put
from plasmacloud.control.conditions import encode_report, report_key
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.failover_settings import RESTART_DELAY_KEY, RestartDelay
from plasmacloud.vmc.model.host_health import HEARTBEAT_SOURCE
from plasmacloud.vmc.model.records import (
    HostLease,
    HostRecord,
    Owner,
    Phase,
    Report,
    RunState,
    VmSpec,
    decode_record,
    encode_record,
)
from plasmacloud.vmc.model.storage_records import Copies, Export, PoolRecord

PUTS_AT_ONCE: Final = 100
VM_MIB: Final = 1024
_CPUS: Final = 64
_FULL: Final = 0.5
_DEADLINE_S: Final = 60.0


class Plane:
    """``async with``: its records are in the store, and the hosts and the pool answer the controller.

    The first ``large_hosts`` of the hosts have ``large`` VMs each, the others share the rest.
    """

    def __init__(self, client: Client, hosts: int, vms: int, large_hosts: int, large: int) -> None:
        self._client = client
        self._hosts = [f"h{number:03}" for number in range(1, hosts + 1)]
        self.large_hosts = self._hosts[:large_hosts]
        small = self._hosts[large_hosts:]
        self.home = {
            f"vm{number:05}": self.large_hosts[number // large]
            if number < large * large_hosts
            else small[number % len(small)]
            for number in range(vms)
        }
        self._memory_mib = round(max(large, vms / hosts) * VM_MIB / _FULL)
        self._owners: dict[str, Owner] = {}
        self._news = asyncio.Event()

    async def __aenter__(self) -> Self:
        await self._client.put(RESTART_DELAY_KEY, RestartDelay(delay_s=0).record)  # Only the work is timed.
        for host in self._hosts:
            await self._client.put(report_key(host, HEARTBEAT_SOURCE), encode_report(()))
        await self._put(self._all_records())
        self._answering = asyncio.create_task(self._answer())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._answering.cancel()
        await asyncio.gather(self._answering, return_exceptions=True)

    async def lose(self, host: str) -> tuple[float, float]:
        """Its lease is over: the times until all its VMs have a new generation elsewhere, and until all run there."""
        had = [name for name, owner in self._owners.items() if owner.host == host]
        await self._client.delete(records.ALIVE + host)
        began_s = time.perf_counter()
        await self._until(lambda: all(self._owners[name].host != host for name in had))
        moved_s = time.perf_counter() - began_s
        await self._until(lambda: all(self._owners[name].phase is Phase.RUNNING for name in had))
        return moved_s, time.perf_counter() - began_s

    async def touch(self) -> None:
        """Something changes that matters to nobody: a user sets what the VM has already."""
        name = next(iter(self.home))
        await self._put([(records.VMS + name, _spec(name))])

    async def change_every_second(self) -> None:
        while True:
            await self.touch()
            await asyncio.sleep(1)

    async def add_disks(self) -> None:
        """Give each VM the record of a disk on its host's storage server."""
        await self._put(
            (
                records.COPIES + _spec(name).disk,
                Copies(vm=name, uuid=name, pool="default", epoch=1, server=host),
            )
            for name, host in self.home.items()
        )

    async def _until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(_DEADLINE_S):
            while not condition():
                self._news.clear()
                await self._news.wait()

    def _all_records(self) -> Iterable[tuple[str, records.AnyRecord]]:
        yield records.POOLS + "default", PoolRecord(name="default", address="storage:10809", images=("ticker",))
        for host in self._hosts:
            about = HostRecord(
                name=host,
                incarnation="1",
                boot_id="1",
                accelerator="kvm",
                qemu="10.0",
                cpus=_CPUS,
                memory_mib=self._memory_mib,
            )
            yield records.HOSTS + host, about
            yield records.ALIVE + host, HostLease(incarnation="1")
        for name, host in self.home.items():
            owner = Owner(
                uuid=name,
                generation=1,
                phase=Phase.RUNNING,
                host=host,
                incarnation="1",
                cpus=1,
                memory_mib=VM_MIB,
                network="none",
            )
            self._owners[name] = owner
            yield records.VMS + name, _spec(name)
            yield records.OWNERS + name, owner
            yield records.EXPORTS + name, _export(name, owner)
            yield records.REPORTS + name, _report(owner)

    async def _put(self, writes: Iterable[tuple[str, records.AnyRecord]]) -> None:
        waiting = [put(key, encode_record(record)) for key, record in writes]
        for first in range(0, len(waiting), PUTS_AT_ONCE):
            await self._client.txn(Txn().then(*waiting[first : first + PUTS_AT_ONCE]))

    async def _answer(self) -> None:
        """The pool and the hosts, each time that the controller has written owners."""
        async with self._client.watch(records.OWNERS, prefix=True) as watch:
            async for batch in watch:
                answers: list[tuple[str, records.AnyRecord]] = []
                for event in batch.events:
                    name = event.kv.key.decode().removeprefix(records.OWNERS)
                    owner = self._owners[name] = decode_record(event.kv.value, Owner)
                    if owner.phase is Phase.FENCING:
                        answers.append((records.EXPORTS + name, _export(name, owner)))
                    elif owner.phase is Phase.STARTING:
                        answers.append((records.REPORTS + name, _report(owner)))
                self._news.set()
                await self._put(answers)


def _spec(name: str) -> VmSpec:
    return VmSpec(name=name, uuid=name, image="ticker", memory_mib=VM_MIB)


def _export(name: str, owner: Owner) -> Export:
    return Export(
        uuid=owner.uuid, generation=owner.generation, name=records.export_name(name, owner.uuid, owner.generation)
    )


def _report(owner: Owner) -> Report:
    now = time.time_ns()
    return Report(
        uuid=owner.uuid,
        generation=owner.generation,
        host=owner.host,
        state=RunState.RUNNING,
        started_ns=now,
        running_ns=now,
    )

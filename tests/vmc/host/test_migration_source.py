"""The source of a live migration: cancellation, refusals, a store outage and auto-converge."""

import asyncio
import contextlib
import json
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import msgspec
import pytest
from host_rig import qemu_or_skip, running

from plasmacloud.base.logging import kept_events
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client, ClientError
from plasmacloud.vmc.host.agent import migration_source
from plasmacloud.vmc.host.agent.migration_source import OutgoingMigrations
from plasmacloud.vmc.host.agent.tls import HostTls
from plasmacloud.vmc.host.protocol import GuestState, GuestView
from plasmacloud.vmc.host.qemu.monitor import connect
from plasmacloud.vmc.model.records import DEPARTURES, Departure, MigrationTarget, Owner, Phase, decode_record
from support.virtual_time import in_virtual_time
from support.wait import wait_until, wait_until_async

NO_PID = 1 << 22
GUEST = GuestView(vm="web", uuid="u", generation=1, state=GuestState.RUNNING, pid=NO_PID, started_ns=1, running_ns=2)
ARRIVAL = MigrationTarget(uuid="u", generation=2, host="h2", address="127.0.0.1:1")
MIGRATING = Owner(uuid="u", generation=1, phase=Phase.MIGRATING, host="h1", next_host="h2", next_generation=2)


class Monitor:
    """Speaks QMP for a guest whose copy does not end until it is cancelled, which takes a while.

    ``guest``: what `query-status` says of it.
    """

    def __init__(self, guest: str = "running") -> None:
        self.guest = guest
        self.commands: list[str] = []
        self.clients = 0
        self.may_cancel = asyncio.Event()
        self._status = "active"

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.clients += 1
        version = {"qemu": {"major": 9, "minor": 0, "micro": 0}, "package": ""}
        writer.write(json.dumps({"QMP": {"version": version, "capabilities": ["oob"]}}).encode() + b"\n")
        said = ""
        while more := await reader.read(1 << 16):
            said += more.decode()
            while said.strip():  # orders have no end of line
                order, end = json.JSONDecoder().raw_decode(said)
                said = said[end:].lstrip()
                answer = await self._handle_request(order)
                writer.write(json.dumps({"return": answer, "id": order.get("id")}).encode() + b"\n")
        writer.close()
        await writer.wait_closed()
        self.clients -= 1

    async def _handle_request(self, order: dict[str, Any]) -> object:
        command = str(order.get("execute") or order["exec-oob"])
        self.commands.append(command)
        if command == "query-version":
            return {"qemu": {"major": 9, "minor": 0, "micro": 0}}
        if command == "migrate_cancel":
            await self.may_cancel.wait()
            self._status = "cancelled"
        status = {"query-migrate": self._status, "query-status": self.guest}.get(command)
        return {} if status is None else {"status": status}


class Store:
    """Takes records, after it has failed a number of times."""

    def __init__(self, fails: int = 0, bandwidth: int = 0) -> None:
        self.bandwidth = bandwidth
        self.fails = fails
        self.said: list[Departure] = []

    async def get(self, key: str) -> Mock:
        return Mock(first=Mock(value=json.dumps({"bandwidth": self.bandwidth})))

    async def put(self, key: str, value: bytes) -> None:
        assert key == DEPARTURES + "web"
        if self.fails:
            self.fails -= 1
            raise ClientError("no leader")
        self.said.append(decode_record(value, Departure))


PLAIN = HostTls("h1", TlsFiles(), Path(), required=False)


def departures(store: Store, path: Path) -> OutgoingMigrations:
    return OutgoingMigrations(
        cast(Client, store), "h1", lambda _: str(path), asyncio.Event(), accelerator="kvm", tls=PLAIN
    )


def test_a_migration_is_cancelled_only_once(tmp_path: Path) -> None:
    async def main() -> None:
        monitor, store = Monitor(), Store()
        async with await asyncio.start_unix_server(monitor.serve, tmp_path / "ctl"), asyncio.TaskGroup() as tasks:
            copies = departures(store, tmp_path / "ctl")
            copies.begin(GUEST, ARRIVAL, tasks)
            await wait_until_async(lambda: "migrate" in monitor.commands)
            given_up = msgspec.structs.replace(MIGRATING, phase=Phase.RUNNING, next_host="")
            copies.check("web", given_up)
            await wait_until_async(lambda: "migrate_cancel" in monitor.commands)
            for _ in range(3):  # other VMs have news meanwhile
                copies.check("web", given_up)
                await asyncio.sleep(0)
            assert copies.has("web"), "QEMU has not broken it off yet"
            assert monitor.clients == 1
            monitor.may_cancel.set()
            await wait_until_async(lambda: monitor.clients == 0)
            copies.check("web", given_up)
            await wait_until_async(lambda: copies.check("web", given_up) or not copies.has("web"))

    asyncio.run(main())


@in_virtual_time
async def test_only_an_unfinished_migration_of_this_guest_by_another_agent_is_orphaned(tmp_path: Path) -> None:
    source, begun = departures(Store(), tmp_path), Departure(uuid="u", generation=2, host="h1")
    assert source.is_orphaned(GUEST, begun)
    for change in ({"complete": True}, {"problem": "failed"}, {"uuid": "deleted"}, {"generation": 1}):
        assert not source.is_orphaned(GUEST, msgspec.structs.replace(begun, **change))
    async with asyncio.TaskGroup() as tasks:
        source.begin(GUEST, ARRIVAL, tasks)
        source.check("web", None)
    source.check("web", None)
    assert not source.is_orphaned(GUEST, begun)


def test_a_disk_failure_aborts_the_migration(tmp_path: Path) -> None:
    async def main() -> None:
        monitor, store = Monitor(guest="io-error"), Store()
        monitor.may_cancel.set()
        async with await asyncio.start_unix_server(monitor.serve, tmp_path / "ctl"), asyncio.TaskGroup() as tasks:
            departures(store, tmp_path / "ctl").begin(GUEST, ARRIVAL, tasks)
            await wait_until_async(lambda: store.said and store.said[-1].problem and not monitor.clients)
        assert (store.said[-1].problem, store.said[-1].complete) == ("the VM's disk could not be reached", False)

    asyncio.run(main())


def test_no_migration_begins_between_different_hardware_versions(tmp_path: Path) -> None:
    async def main() -> None:
        monitor, store = Monitor(), Store()
        async with await asyncio.start_unix_server(monitor.serve, tmp_path / "ctl"), asyncio.TaskGroup() as tasks:
            departures(store, tmp_path / "ctl").begin(GUEST, msgspec.structs.replace(ARRIVAL, hardware=2), tasks)
        assert [each.problem for each in store.said] == ["h2 provides hardware version 2, but the VM runs with 1"]
        assert monitor.commands == []

    asyncio.run(main())


def test_a_host_without_a_certificate_is_told_by_name_what_it_lacks(tmp_path: Path) -> None:
    async def main() -> None:
        monitor, store = Monitor(), Store()
        over_tls = msgspec.structs.replace(ARRIVAL, tls=True)
        async with await asyncio.start_unix_server(monitor.serve, tmp_path / "ctl"), asyncio.TaskGroup() as tasks:
            departures(store, tmp_path / "ctl").begin(GUEST, over_tls, tasks)
            await wait_until_async(lambda: store.said and store.said[-1].problem and not monitor.clients)
        assert store.said[-1].problem.startswith("h1 has no certificate, but the peer requires TLS")
        assert "migrate" not in monitor.commands

    asyncio.run(main())


def test_a_store_that_does_not_answer_is_mentioned_once(tmp_path: Path) -> None:
    async def main() -> None:
        store = Store(fails=5)
        monitor = Monitor(guest="io-error")
        monitor.may_cancel.set()
        async with await asyncio.start_unix_server(monitor.serve, tmp_path / "ctl"), asyncio.TaskGroup() as tasks:
            departures(store, tmp_path / "ctl").begin(GUEST, ARRIVAL, tasks)
            await wait_until_async(lambda: store.said and store.said[-1].problem and not monitor.clients)

    with kept_events() as events:
        asyncio.run(main())
    assert [event["problem"] for event in events if event["level"] == "warning"] == ["no leader"]


MEMORY_WRITER = bytes.fromhex(
    "ba f8 03 ee"  #      mov dx, 0x3f8; out dx, al   the guest has booted
    "0f 20 e0 34 80"  #   again: mov eax, cr4; xor al, 0x80
    "0f 22 e0"  #         mov cr4, eax                QEMU before 9 misses writes unless the TLB is flushed
    "b8 00 10"  #         mov ax, 0x1000
    "8e d8 ff 06 00 00"  # next: mov ds, ax; inc word [0]
    "fe c4 80 fc 90"  #   inc ah; cmp ah, 0x90        each page of 512 KiB
    "72 f3 eb e6"  #      jb next; jmp again
)


@pytest.mark.extended
def test_a_guest_that_writes_faster_than_the_network_is_throttled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    qemu, address = qemu_or_skip(), f"127.0.0.1:{free_ports(1)[0]}"

    def machine(name: str, *more: str) -> ManagedProcess:
        Path(f"{name}.raw").write_bytes(MEMORY_WRITER.ljust(510, b"\0") + b"\x55\xaa")
        Path(f"{name}.out").touch()
        argv = [str(qemu.system), *qemu.arguments, "-nodefaults", "-display", "none", "-m", "8", *more]
        argv += ["-drive", f"file={name}.raw,format=raw", "-serial", f"file:{name}.out"]
        argv += ["-qmp", f"unix:{name},server=on,wait=off"]
        return ManagedProcess(name, argv, log_path=tmp_path / f"{name}.log", env=qemu.full_environment())

    async def main() -> None:
        store = Store(bandwidth=512 << 10)
        async with connect("target") as target:
            await target.execute("migrate-incoming", {"uri": f"tcp:{address}"})
        async with asyncio.TaskGroup() as tasks:
            source = departures(store, Path("source"))
            source.begin(GUEST, msgspec.structs.replace(ARRIVAL, address=address), tasks)
            await wait_until_async(
                lambda: any(each.throttle_percent or each.problem or each.complete for each in store.said)
            )
            assert store.said[-1].throttle_percent >= 30, store.said
            source.check("web", None)
        async with connect("source") as monitor:
            assert (await monitor.execute("query-status"))["running"]

    with running(machine("source"), machine("target", "-incoming", "defer")):
        wait_until(lambda: Path("source.out").read_bytes() and Path("target").exists(), "the guest has booted")
        asyncio.run(main())


@pytest.mark.parametrize("end", ["completed", "failed", "cancelled"])
@pytest.mark.parametrize(("accelerator", "major", "pauses"), [("tcg", 8, True), ("tcg", 9, False), ("kvm", 8, False)])
@in_virtual_time
async def test_a_migration_is_complete_only_when_the_target_has_confirmed_every_page(
    monkeypatch, accelerator, major, pauses, end
):
    statuses, commands, store = ["setup", "active", "device", end], {}, Store()

    async def execute(command, arguments=None):
        commands[command] = arguments
        return {"qemu": {"major": major, "minor": 0}, "status": "running"}

    monitor = Mock(execute=execute, migration_status=lambda within_s: asyncio.sleep(2, {"status": statuses.pop(0)}))
    monkeypatch.setattr(migration_source, "connect", lambda _: contextlib.nullcontext(monitor))
    async with asyncio.TaskGroup() as tasks:
        source = OutgoingMigrations(store, "h1", str, asyncio.Event(), accelerator=accelerator, tls=PLAIN)
        source.begin(GUEST, ARRIVAL, tasks, throttle=pauses)
    assert [each.complete for each in store.said] == [False] * 4 + [end == "completed"]
    assert {"capability": "return-path", "state": True} in commands["migrate-set-capabilities"]["capabilities"]
    assert {"capability": "auto-converge", "state": pauses} in commands["migrate-set-capabilities"]["capabilities"]
    assert ("stop" in commands) == pauses, "an emulator before version 9 loses the pages that a running guest writes"

"""With real QEMU: a source that waits for a silent target is released when its migration ends."""

import asyncio
import contextlib
import functools
import os
import socket
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from host_rig import qemu_or_skip, running

from plasmacloud.base import pki
from plasmacloud.base.address import Address
from plasmacloud.base.process import ManagedProcess
from plasmacloud.base.tls import TlsFiles
from plasmacloud.vmc.host.agent import migration_source
from plasmacloud.vmc.host.agent.migration_source import OutgoingMigrations
from plasmacloud.vmc.host.agent.tls import HostTls
from plasmacloud.vmc.host.keeper.guest_process import YANK_AFTER_S, Guest
from plasmacloud.vmc.host.keeper.line_socket import LineSocket
from plasmacloud.vmc.host.protocol import GuestState, GuestView, Start
from plasmacloud.vmc.host.qemu.migration_sockets import shut_down_sockets
from plasmacloud.vmc.host.qemu.monitor import FINAL, connect
from plasmacloud.vmc.model.records import Departure, MigrationTarget
from support.wait import DEADLINE_S, wait_until_async

MEMORY_MIB = 32
"""More than the socket buffers hold."""


class Rig:
    """A source QEMU with its agent's migrations, and a target that never reads or answers."""

    def __init__(self, pid, observer, target, tasks):
        self.observer, self.target, self.tasks = observer, target, tasks
        self.guest = GuestView(vm="web", uuid="u", generation=1, state=GuestState.RUNNING, pid=pid, started_ns=1)
        self.address = "{}:{}".format(*target.getsockname())
        pki.init_authority(Path())
        pki.issue(Path(), "host", ["127.0.0.1"])
        files = TlsFiles(authority=Path("ca.crt"), certificate=Path("host.crt"), key=Path("host.key"))
        self.tls = HostTls("h1", files, Path.cwd(), required=True)

    def agent(self):
        store = AsyncMock(get=AsyncMock(return_value=Mock(first=Mock(value=b'{"bandwidth": 65536}'))))
        return OutgoingMigrations(store, "h1", lambda _: "agent", asyncio.Event(), accelerator="kvm", tls=self.tls)

    def begin(self, *, tls=False):
        agent, ca = self.agent(), self.tls.target_ca
        arrival = MigrationTarget(uuid="u", generation=2, host="h2", address=self.address, tls=tls, guest_ca=ca)
        agent.begin(self.guest, arrival, self.tasks)
        return agent

    async def event(self, name, **data):
        while await self.observer.next_event() != (name, data):
            pass

    async def block_in_switchover(self):
        """QEMU sends the rest of the memory while it holds the lock of its main loop."""
        agent = self.begin()
        await self.event("MIGRATION", status="active")
        await self.observer.execute("migrate-set-parameters", {"downtime-limit": 2_000_000})
        await self.event("STOP")
        return agent

    async def block_without_an_agent(self):
        await self.observer.execute("migrate-set-parameters", {"max-bandwidth": 65536})
        await migration_source._begin(self.observer, self.address, {}, pause=False)
        await self.observer.execute("migrate-set-parameters", {"downtime-limit": 2_000_000})
        await self.event("STOP")

    async def guest_runs_again(self):
        while (await self.observer.migration_status(within_s=0.05))["status"] not in FINAL:
            pass
        while not (await self.observer.execute("query-status"))["running"]:
            await asyncio.sleep(0.01)


@contextlib.asynccontextmanager
async def source_and_silent_target():
    qemu = qemu_or_skip()
    Path("memory").write_bytes(b"x" * (MEMORY_MIB << 20))
    argv = [str(qemu.system), *qemu.arguments, "-nodefaults", "-display", "none", "-machine", "none,memory-backend=ram"]
    argv += ["-object", f"memory-backend-file,id=ram,size={MEMORY_MIB}M,mem-path=memory"]
    argv += ["-qmp", "unix:agent,server=on,wait=off", "-qmp", "unix:observer,server=on,wait=off"]
    process = ManagedProcess("source", argv, log_path=Path("source.log"), env=qemu.full_environment())
    with running(process), socket.create_server(("127.0.0.1", 0), backlog=0) as target:
        target.setblocking(False)
        async with (
            asyncio.timeout(DEADLINE_S),
            connect("observer", within_s=DEADLINE_S) as observer,
            asyncio.TaskGroup() as tasks,
        ):
            yield Rig(process.pid, observer, target, tasks)


@pytest.fixture(autouse=True)
def short_setup(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(migration_source, "_SETUP_S", 0.1)


@pytest.mark.parametrize("may_ptrace", [True, False])
def test_a_cancellation_releases_a_source_that_is_blocked_in_the_switchover(monkeypatch, may_ptrace):
    if not may_ptrace:
        monkeypatch.setattr(os, "pidfd_open", Mock(side_effect=PermissionError))

    async def main():
        async with source_and_silent_target() as rig:
            (await rig.block_in_switchover()).check("web", None)
            await rig.guest_runs_again()

    asyncio.run(main())


def test_a_cancellation_releases_a_source_that_is_blocked_in_the_tls_handshake():
    async def main():
        async with source_and_silent_target() as rig:
            agent, loop = rig.begin(tls=True), asyncio.get_running_loop()
            with (await loop.sock_accept(rig.target))[0] as connection:
                assert await loop.sock_recv(connection, 1 << 16), "the client hello"
                agent.check("web", None)
                await rig.guest_runs_again()

    asyncio.run(main())


def test_a_cancellation_ends_a_migration_that_is_still_connecting():
    async def main():
        async with source_and_silent_target() as rig:
            with socket.create_connection(rig.target.getsockname(), DEADLINE_S):  # The full backlog drops QEMU's SYN.
                agent = rig.begin()
                await rig.event("MIGRATION", status="setup")
                remote = f":{rig.target.getsockname()[1]:04X} 02 "  # SYN_SENT
                await wait_until_async(lambda: remote in Path("/proc/net/tcp").read_text())
                agent.check("web", None)
                await rig.guest_runs_again()

    asyncio.run(main())


def test_a_restarted_agent_releases_a_source_whose_monitor_accepts_no_connection(monkeypatch):
    monkeypatch.setattr(migration_source, "connect", functools.partial(connect, within_s=0.1))

    async def main():
        async with source_and_silent_target() as rig:
            await rig.block_without_an_agent()
            departure = Departure(uuid="u", generation=2, host="h1", address=rig.address)
            assert (await rig.agent().give_up(rig.guest, departure)).problem
            await rig.guest_runs_again()

    asyncio.run(main())


def test_the_keeper_releases_a_source_that_stays_silent():
    async def main():
        async with source_and_silent_target() as rig:
            with socket.socket(socket.AF_UNIX) as monitor:
                monitor.connect("agent")
                order = Start(id=1, vm="web", uuid="u", generation=1, epoch=1, argv=())
                guest = Guest(order, Mock(), LineSocket(monitor, max_line_bytes=1 << 20), Mock())
                guest._say("qmp_capabilities", {"enable": ["oob"]})
                await wait_until_async(lambda: guest.hear(0.0) or guest.ready)
                for command in ("stop", "cont"):  # The keeper sees the guest start.
                    await rig.observer.execute(command)
                await rig.event("RESUME")
                await rig.block_without_an_agent()
                await wait_until_async(lambda: guest.hear(0.0) or guest.may_resume_itself)
                for now_s in (1.0, 2.0 + YANK_AFTER_S):
                    guest.query_run_state(now_s)
                await rig.guest_runs_again()

    asyncio.run(main())


@pytest.mark.parametrize(("host", "family"), [("127.0.0.1", socket.AF_INET), ("::1", socket.AF_INET6)])
def test_all_connections_to_the_target_are_shut_down_and_no_others(host, family):
    with contextlib.ExitStack() as stack:
        target, other = (stack.enter_context(socket.create_server((host, 0), family=family)) for _ in range(2))
        addresses = [Address(*server.getsockname()[:2]) for server in (target, target, other)]
        *channels, disk = (stack.enter_context(socket.create_connection(each, DEADLINE_S)) for each in addresses)
        descriptors = len(os.listdir("/proc/self/fd"))
        shut_down_sockets(os.getpid(), str(addresses[0]))
        assert [channel.recv(1) for channel in channels] == [b"", b""]
        assert disk.send(b"x") == 1
        assert len(os.listdir("/proc/self/fd")) <= descriptors

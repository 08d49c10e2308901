"""A real keeper and a real agent on one event loop in virtual time, with a stand-in for QEMU."""

import asyncio
import concurrent.futures
import contextlib
import json
import os
import signal
import socket
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import msgspec
import pytest

from plasmacloud.vmc.host.agent import guest_loop
from plasmacloud.vmc.host.agent.keeper_client import KeeperClient
from plasmacloud.vmc.host.agent.lease_support import LeaseSupport
from plasmacloud.vmc.host.agent.plugged_devices import PluggedDevices
from plasmacloud.vmc.host.config import AgentConfig, HostConfig, StoreConfig
from plasmacloud.vmc.host.data_dir import DataDir
from plasmacloud.vmc.host.keeper import guest_process, keeper
from plasmacloud.vmc.host.keeper.grant_holder import GrantHolder
from plasmacloud.vmc.host.keeper.handover import HandoverState
from plasmacloud.vmc.host.keeper.lease_guard import GuardTimes, LeaseGuard
from plasmacloud.vmc.host.keeper.lease_holder import LeaseHolder
from plasmacloud.vmc.host.progress.watch import ProgressWatch
from plasmacloud.vmc.host.protocol import Start, UseGrants
from plasmacloud.vmc.model.grants import LOCAL_SERVER, GrantReply
from plasmacloud.vmc.model.records import EXPORTS, OWNERS, VMS, Owner, Phase, VmSpec
from plasmacloud.vmc.model.storage_records import Export
from plasmacloud.vmc.storage.shared.tls import PoolTls
from support.memory_store import VirtualClient
from support.virtual_time import running

TTL_S = 3
UUID = "01234567-89ab-4def-8123-456789abcdef"
SPEC = VmSpec(name="web", uuid=UUID, image="ticker")
OWNER = Owner(uuid=UUID, generation=2, phase=Phase.RUNNING, host="h1", incarnation="current")
EXPORT = Export(uuid=UUID, generation=2, name=f"{SPEC.disk}.g2", address="127.0.0.1:1", volumes={"": 4096})
_TURN_S = 0.05


class FakeQemu:
    """Replaces the process of a guest. It answers the keeper's monitor unless it hangs or is frozen."""

    pid, returncode = -1, None

    def __init__(self):
        self.hangs = self.is_frozen = self._is_resumed = False
        self.resumptions, self.monitor = 0, None

    @property
    def executes(self):
        return self._is_resumed and not self.is_frozen and self.returncode is None

    def spawn(self, *_, pass_fds, **_options):
        self.monitor, self.exit_fd = socket.socket(fileno=os.dup(pass_fds[0])), os.eventfd(0)
        return self

    def start(self):
        self.monitor.setblocking(False)

    def wait(self, _timeout_s):
        self.exit_fd = None  # The keeper closes it.

    def signal(self, number):
        self.is_frozen = number == signal.SIGSTOP
        if number == signal.SIGKILL:
            self.returncode = -number
            os.eventfd_write(self.exit_fd, 1)

    def turn(self):
        if self.monitor is None or self.hangs or self.is_frozen or self.returncode:
            return
        with contextlib.suppress(BlockingIOError):
            for line in self.monitor.recv(1 << 16).splitlines():
                command = json.loads(line)["id"]
                if command in ("stop", "cont"):
                    self.set_resumed(command == "cont")
                self.send({"id": command, "return": {}})

    def set_resumed(self, is_resumed):
        if is_resumed != self._is_resumed:
            self._is_resumed, self.resumptions = is_resumed, self.resumptions + is_resumed
            self.send({"event": "RESUME" if is_resumed else "STOP"})

    def send(self, message):
        self.monitor.sendall(json.dumps(message).encode() + b"\n")

    def close(self):
        if self.monitor is not None:
            self.monitor.close()
            if self.exit_fd is not None:
                os.close(self.exit_fd)


class _InlineWorker:
    def call(self, work):
        return work()

    def submit(self, work):
        future = concurrent.futures.Future()
        try:
            future.set_result(work())
        except OSError as error:
            future.set_exception(error)
        return future


class VirtualHost(contextlib.AsyncExitStack):
    """The host h1, which owns the VM web. A block begins once the keeper has had time to acquire its lease."""

    def __init__(self, directory, records=None):
        super().__init__()
        self.client = VirtualClient(
            {VMS + "web": SPEC, OWNERS + "web": OWNER, EXPORTS + "web": EXPORT, **(records or {})}
        )
        self.qemu, self._changed = FakeQemu(), asyncio.Event()
        self.granting, self.grant_delay_s = {"a", "b"}, 0.0
        self.data_dir = DataDir(directory)
        self.data_dir.worker = _InlineWorker()
        self.callback(os.close, self.data_dir._fd)
        store = StoreConfig(endpoints=())
        host = HostConfig(name="h1", data_dir=str(directory), store=store, console="", cpus=1, memory_mib=1024)
        self._config = AgentConfig(host=host, incarnation="current", accelerator="tcg", console_fd=-1, log_fd=-1)

    async def __aenter__(self):
        patch = self.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(guest_process, "ManagedProcess", self.qemu.spawn)
        patch.setattr(os, "pidfd_open", lambda _: self.qemu.exit_fd)
        patch.setattr(keeper, "rank_as_guest", lambda *_: None)
        patch.setattr(keeper, "_TICK_S", 0.0)
        patch.setattr(guest_loop, "GuestSandbox", lambda *_: SimpleNamespace(own_users=False, guest=lambda *_: ()))
        patch.setattr(guest_loop.GuestGroups, "run", mock.AsyncMock())  # It uses threads.
        self.callback(self.qemu.close)
        store = SimpleNamespace(connect=lambda: contextlib.nullcontext(self.client))
        self.lease = LeaseHolder("h1", "current", "previous", store, TTL_S)
        grants = GrantHolder(PoolTls(None), self.data_dir.socket_path)
        await self.enter_async_context(running(self._run_keeper(grants), self.lease._main(), self._ask(grants)))
        await asyncio.sleep(0.2)
        connection = KeeperClient(self.data_dir.socket_path("keeper.sock"), self._changed)
        self.keeper = await self.enter_async_context(connection)
        return self

    async def _run_keeper(self, grants):
        """Run the loop of `Keeper.run` without its threads and signal handlers."""
        process = keeper.Keeper(
            initial=HandoverState(
                config=self._config.host, incarnation="current", accelerator="tcg", lock=-1, consoles=-1
            ),
            data_dir=self.data_dir,
            guard=LeaseGuard(GuardTimes.of(TTL_S)),
            lease=self.lease,
            grants=grants,
            agent=SimpleNamespace(running=False),
            logs=SimpleNamespace(pipes={}, discard_overflow=int, pipe_to=lambda _: contextlib.nullcontext(-1)),
        )
        self.handover_state = process._leave
        with process._selector as selector, process._listen():
            try:
                while True:
                    process._turn()
                    self.qemu.turn()
                    await asyncio.sleep(_TURN_S)
            finally:
                for key in list(selector.get_map().values()):
                    if not isinstance(key.fileobj, int):
                        key.fileobj.close()

    async def _ask(self, grants):
        async def exchange(address, _request):
            server = address.removeprefix(LOCAL_SERVER)
            reply = GrantReply(server, {"web": ("a", "b")} if server in self.granting else {})
            await asyncio.sleep(self.grant_delay_s)
            return msgspec.json.encode(reply)

        with mock.patch.object(grants, "_exchange", exchange):
            while True:
                await grants._ask_while_wanted()
                await asyncio.sleep(0.1)

    async def request(self, kind, **fields):
        await self.keeper.request(kind, **{"vm": "web", "generation": OWNER.generation, **fields})
        await asyncio.sleep(4 * _TURN_S)

    async def start_guest(self, **fields):
        await self.request(Start, **{"uuid": UUID, "epoch": self.keeper.view.epoch, "argv": (), **fields})

    async def use_grants(self, *, resume=True):
        await self.request(UseGrants, servers=(LOCAL_SERVER + "a", LOCAL_SERVER + "b"), resume=resume)

    async def start_lease_support(self):
        await self.enter_async_context(running(LeaseSupport(self._config, self.client, self.keeper).run()))

    async def start_guest_loop(self):
        qemu = SimpleNamespace(system=Path("qemu"), arguments=(), environment={}, version=())
        plugged, progress = PluggedDevices(self.data_dir, int), ProgressWatch(PoolTls(None), self._changed)
        loop = guest_loop.GuestLoop(
            self._config,
            qemu,
            self.client,
            self.keeper,
            self.data_dir,
            self._changed,
            "127.0.0.1",
            plugged,
            None,
            progress,
        )
        await self.enter_async_context(running(loop.run()))

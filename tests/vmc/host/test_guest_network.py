"""A real guest on the built-in VM network. The test acts as a second host."""

import asyncio
import contextlib
import os
import signal
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from host_rig import World
from websockets.exceptions import ConnectionClosedError, InvalidStatus
from websockets.sync.client import connect

from plasmacloud.base.process import free_ports
from plasmacloud.control.silence import SILENT
from plasmacloud.guests import caller
from plasmacloud.vmc.host.data_dir import file_stem
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.hardware import NEWEST
from plasmacloud.vmc.model.records import HostLease, HostRecord, RunState
from plasmacloud.vmc.network.control_protocol import PeerSwitch, SwitchSpec
from plasmacloud.vmc.network.switch import Switch
from plasmacloud.vmc.network.wire import Greeting
from support.caller_output import Call, read_calls
from support.cli import PLASMA
from support.wait import DEADLINE_S, wait_until

ADDRESS = b"\x52\x54\0\0\0\x07"


class OtherHost(Switch):
    """Takes part in the network itself: what the guest sends is heard here, and answered."""

    def __init__(self) -> None:
        super().__init__("h0")
        self.heard: list[int] = []
        self.address = ""
        self._loop = asyncio.new_event_loop()
        self._ready = threading.Event()
        self._thread = threading.Thread(target=self._loop.run_until_complete, args=(self._main(),))

    async def _main(self) -> None:
        self._over = asyncio.Event()
        server = await self._loop.create_server(self.tunnel, "127.0.0.1", 0)
        self.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        self._ready.set()
        await self._over.wait()
        server.close()
        self.apply(SwitchSpec())

    def _greeting(self) -> Greeting:
        return Greeting("h0", ("lan",))

    def arrived(self, network: bytes, frame: bytes, tunnel: object) -> None:
        """Answer with the same counter."""
        assert network == b"lan"
        if frame[12:16] == b"\x88\xb5PC":
            self.heard.append(int.from_bytes(frame[16:20], "little"))
            tunnel.send(b"\x03lan", frame[6:12] + ADDRESS + frame[12:], self)  # type: ignore[attr-defined]

    def start(self) -> None:
        self._thread.start()
        assert self._ready.wait(DEADLINE_S)

    def connect(self, address: str) -> None:
        """To the switch of the host."""
        self._loop.call_soon_threadsafe(self.apply, SwitchSpec(hosts={"h1": PeerSwitch(address)}))

    def stop(self) -> None:
        self._loop.call_soon_threadsafe(self._over.set)
        self._thread.join()
        self._loop.close()


@pytest.fixture
def other(world: World) -> Iterator[OtherHost]:
    """Alive, as the store has it."""
    other = OtherHost()
    other.start()
    world.client.put(records.ALIVE + "h0", records.encode_record(HostLease(incarnation="i")))
    switch = records.Switch(incarnation="i", address=other.address)
    world.client.put(records.SWITCHES + "h0", records.encode_record(switch))
    try:
        yield other
    finally:
        other.stop()


def switch_pid(world: World) -> int:
    """Return the PID of the host's switch, or 0 if it has none."""
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            command = (process / "cmdline").read_bytes()
            if b"\0host\0switch\0" in command and str(world.host.data_dir).encode() in command:
                return int(process.name)
    return 0


def hears(world: World, other: OtherHost, why: str) -> int:
    """Wait until the guest and the other host have exchanged new frames, and return the newest counter."""
    console = world.host.data_dir / "vms" / f"{file_stem(world.vm, world.uuid)}.console"
    before = len(other.heard)

    def look() -> int:
        heard = other.heard[before:]
        answered = [call.counter for call in read_calls(console.read_bytes()) if heard and call.counter >= heard[0]]
        return answered[-1] if answered else 0

    return wait_until(look, why)


def test_guest_traffic_survives_crashes_of_the_hosts_processes(world: World, other: OtherHost) -> None:
    host = world.read(records.HOSTS + "h1", HostRecord)
    assert host is not None
    assert host.tunnels
    world.pool.disk.write_bytes(caller.IMAGE.ljust(1 << 20, b"\0"))
    world.launch(segment="lan")
    world.wait_until(RunState.RUNNING)

    def here() -> records.Switch | None:
        return world.read(records.SWITCHES + "h1", records.Switch)

    first = wait_until(here, "the host says where its switch is")
    other.connect(first.address)
    counter = hears(world, other, "the guest and the other host speak")
    console = (world.host.data_dir / "vms" / f"{file_stem(world.vm, world.uuid)}.console").read_bytes()
    assert set(read_calls(console)) >= {Call(ADDRESS[2:].hex(":"), counter)}

    agent, switch = world.agent_pid(), switch_pid(world)
    os.kill(agent, signal.SIGKILL)
    wait_until(lambda: world.agent_pid() not in (0, agent), "another agent")
    hears(world, other, "they speak with the next agent")
    assert switch_pid(world) == switch, "it goes on without an agent"

    for fault in (signal.SIGKILL, signal.SIGSTOP):  # a frozen one is killed by the agent
        before = here()
        os.kill(switch_pid(world), fault)
        wait_until(lambda before=before: here() not in (None, before), "another switch")
        after = here()
        assert after is not None
        other.connect(after.address)
        now = hears(world, other, f"they speak over the next switch after {fault.name}")
        assert now > counter, "the guest was not restarted"
        counter = now

    world.host.process.kill()
    wait_until(lambda: not switch_pid(world), "the switch ends with its host")


def test_a_host_forwards_connections_to_its_guests(world: World) -> None:
    """This guest speaks no TCP, and so is not found; how a connection is made, `test_gateway` shows."""
    if subprocess.run(["unshare", "--user", "--net", "true"], capture_output=True, check=False).returncode:
        pytest.skip("there are no network namespaces here")
    if not os.access("/dev/net/tun", os.R_OK | os.W_OK):
        pytest.skip("this user may not open /dev/net/tun")
    world.launch(segment="lan")
    world.wait_until(RunState.RUNNING)
    url = f"ws://{world.host.console}/v1/vms/{world.vm}/ports/80"
    with connect(url, proxy=None) as way, pytest.raises(ConnectionClosedError) as closed:
        way.recv(timeout=DEADLINE_S)
    assert closed.value.rcvd is not None
    assert closed.value.rcvd.reason in ("No route to host", "no answer")

    words = [*PLASMA, "--endpoints", world.store.address, "vm", "forward"]
    world.launch()
    world.wait_until(RunState.RUNNING)
    told = subprocess.run(
        [*words, world.vm, f"{free_ports(1)[0]}:80"], capture_output=True, check=False, timeout=DEADLINE_S
    )
    assert b"clock is not on a network that supports port forwarding" in told.stderr
    with pytest.raises(InvalidStatus, match="404"):
        connect(url, proxy=None)


@pytest.mark.parametrize("hardware", [2, NEWEST])
def test_a_guest_that_boots_in_a_silent_cluster_gets_its_link_when_that_is_resumed(world: World, hardware: int) -> None:
    def has_link() -> bool:
        """Read the status field of the NIC's legacy registers, as a driver would."""
        (nic,) = (it for bus in world.ask_qemu("query-pci") for it in bus["devices"] if it["qdev_id"] == "nic0")
        port = next(region["address"] for region in nic["regions"] if region["type"] == "io") + 26
        return bool(int(world.ask_qemu("human-monitor-command", **{"command-line": f"i/b {port}"}).split()[-1], 16) & 1)

    world.client.put(SILENT, "")
    world.launch(network="user", hardware=hardware)
    assert world.wait_until(RunState.RUNNING).plugged.silenced
    world.wait_for_ticks()
    assert not has_link(), "before the agent's first hot-plug pass"
    world.set_phase(records.Phase.RUNNING)
    world.client.delete(SILENT)
    wait_until(lambda: not world.report().plugged.silenced, "the agent has noticed the resumption")
    assert has_link()

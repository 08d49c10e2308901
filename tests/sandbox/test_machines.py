"""Sandbox machines: power cuts and freezes affect all their processes, and the sandbox proves it."""

import asyncio
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from echo_client import wait_for_echo

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.process import ManagedProcess, ProcessError, free_ports
from plasmacloud.base.process_info import pid_namespace, processes_of, thread_states
from plasmacloud.sandbox.network import both
from plasmacloud.sandbox.network.cables import Cables
from plasmacloud.sandbox.network.machines import Machines, machines_problem
from support.wait import DEADLINE_S, wait_until, wait_until_async

ECHO_PORT = 7
ECHO = """
import socket, threading
def echo(link):
    while data := link.recv(100):
        link.send(data)
listener = socket.create_server(('0.0.0.0', 7))
while True:
    threading.Thread(target=echo, args=(listener.accept()[0],), daemon=True).start()
"""
CALLER = """
import socket, sys, time
link = socket.create_connection((sys.argv[1], 7))
link.settimeout(0.1)
while True:
    try:
        link.send(b'x')
        print('answered' if link.recv(1) else 'closed', flush=True)
    except TimeoutError:
        print('silent', flush=True)
    time.sleep(0.01)
"""
pytestmark = pytest.mark.skipif(machines_problem() is not None, reason=f"no machines here: {machines_problem()}")


STARTED: list[ManagedProcess] = []


@asynccontextmanager
async def machines(directory: Path) -> AsyncIterator[tuple[Machines, int]]:
    """Two hosts, and the port on loopback that leads to port 7 of ``b``."""
    (port,) = free_ports(1)
    made = Machines(("a", "b"), directory, {"b": {port: ECHO_PORT}})
    made.open()
    try:
        yield made, port
    finally:
        made.close()
        while STARTED:
            STARTED.pop().wait(DEADLINE_S)  # they end with their machines
        await asyncio.sleep(0.05)  # for transports that were aborted


def program(made: Machines, host: str, directory: Path, *argv: str) -> ManagedProcess:
    started = ManagedProcess(host, [*made.inside(host), *argv], log_path=directory / f"{host}.log")
    started.start()
    STARTED.append(started)
    return started


def output(made: Machines, host: str, script: str) -> str:
    command = [*made.inside(host), "sh", "-e", "-c", script]
    return subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=True).stdout


def test_a_host_has_a_name_processes_and_a_boot_id_of_its_own(tmp_path: Path) -> None:
    async def life() -> None:
        async with machines(tmp_path) as (made, _):
            look = "hostname; cat /proc/sys/kernel/random/boot_id; ls /proc | grep -c '^[0-9]'; pwd -P"
            name, boot, processes, directory = output(made, "a", look).split()
            assert name == "a"
            assert int(processes) < 8
            assert directory == os.getcwd()
            assert output(made, "b", look).split()[1] != boot
            assert "forwarder.py" in Path(f"/proc/{made.pid('a')}/cmdline").read_text()

    asyncio.run(life())


def test_power_off_kills_everything_without_closing_connections(tmp_path: Path) -> None:
    async def life() -> None:
        async with machines(tmp_path) as (made, port):
            server = program(made, "b", tmp_path, sys.executable, "-c", ECHO)
            await wait_for_echo(port)
            caller = program(made, "a", tmp_path, sys.executable, "-c", CALLER, made.address("b"))
            said = caller.log_path
            await wait_until_async(lambda: said.exists() and said.read_text().count("answered") > 5)
            boot = output(made, "b", "cat /proc/sys/kernel/random/boot_id")

            proof = await made.power_off("b")

            assert proof.landed, proof.text
            assert proof.processes >= 2
            assert proof.stopped.packets > 0
            assert await server.wait_async(DEADLINE_S) == -signal.SIGKILL
            assert not made.running("b")
            assert made.ways == frozenset()
            await wait_until_async(lambda: "silent" in said.read_text())
            assert "closed" not in said.read_text()
            assert caller.running, said.read_text()
            with pytest.raises(ProcessError, match="b is already powered off"):
                await made.power_off("b")

            await made.power_on("b")
            await made.power_on("b")
            assert output(made, "b", "cat /proc/sys/kernel/random/boot_id") != boot
            program(made, "b", tmp_path, sys.executable, "-c", ECHO)
            await wait_for_echo(port)

    asyncio.run(life())


def test_a_power_cut_silences_the_second_link_too_and_the_next_boot_has_it_again(tmp_path: Path) -> None:
    async def life() -> None:
        async with machines(tmp_path) as (made, port):
            made.add_network(1)
            for caller in ("first", "second"):
                (directory := tmp_path / caller).mkdir()
                program(made, "b", directory, sys.executable, "-c", ECHO)
                await wait_for_echo(port)
                log = program(made, "a", directory, sys.executable, "-c", CALLER, made.address_on("b", 1)).log_path
                await wait_until_async(lambda log=log: log.exists() and "answered" in log.read_text())
                await made.power_off("b")
                silences = log.read_text().count("silent")
                await wait_until_async(lambda log=log, before=silences: log.read_text().count("silent") > before)
                assert "closed" not in log.read_text()
                await made.power_on("b")

    asyncio.run(life())


def test_an_unplugged_host_has_no_carrier_and_its_connections_continue_afterwards(tmp_path: Path) -> None:
    async def life() -> None:
        async with machines(tmp_path) as (made, port):
            program(made, "b", tmp_path, sys.executable, "-c", ECHO)
            await wait_for_echo(port)
            log = program(made, "a", tmp_path, sys.executable, "-c", CALLER, made.address("b")).log_path
            await wait_until_async(lambda: log.exists() and "answered" in log.read_text())
            cables = Cables(made, ["b"])
            await cables.unplug()
            await wait_until_async(lambda: log.read_text().endswith("silent\n" * 2))
            proof, answers = await cables.proof(), log.read_text().count("answered")
            assert proof.landed, proof.text
            await cables.plug()
            await wait_until_async(lambda: log.read_text().count("answered") > answers)
            too_late = await cables.proof()
            assert (too_late.landed, too_late.with_carrier, too_late.frames > 0) == (False, ("b",), True)

    asyncio.run(life())


def test_killing_the_first_process_by_hand_is_a_power_cut_too(tmp_path: Path) -> None:
    async def life() -> None:
        async with machines(tmp_path) as (made, port):
            server = program(made, "b", tmp_path, sys.executable, "-c", ECHO)
            await wait_for_echo(port)
            os.kill(made.pid("b"), signal.SIGKILL)
            assert await server.wait_async(DEADLINE_S) == -signal.SIGKILL
            await wait_until_async(lambda: not made.running("b"))
            await made.power_on("b")
            program(made, "b", tmp_path, sys.executable, "-c", ECHO)
            await wait_for_echo(port)

    asyncio.run(life())


def test_a_frozen_host_stops_and_resumes(tmp_path: Path) -> None:
    count = "import time\nwhile True: print(1, flush=True); time.sleep(0.005)"

    async def life() -> None:
        async with machines(tmp_path) as (made, _):
            log = program(made, "a", tmp_path, sys.executable, "-c", count).log_path
            await wait_until_async(lambda: log.exists() and log.stat().st_size > 10)

            proof = await made.freeze("a")

            assert proof.landed, proof.text
            assert len(proof.states) >= 2
            before = log.stat().st_size
            await asyncio.sleep(0.1)
            assert log.stat().st_size == before
            assert made.states("a").landed
            made.thaw("a")
            await wait_until_async(lambda: log.stat().st_size > before)
            assert not made.states("a").landed

            await made.freeze("a")
            assert (await made.power_off("a")).landed

    asyncio.run(life())


def test_a_program_gets_signals_and_its_status_comes_back(tmp_path: Path) -> None:
    async def life() -> None:
        async with machines(tmp_path) as (made, _):
            polite = program(
                made, "a", tmp_path, "sh", "-c", "trap 'exit 7' TERM; echo on; while :; do sleep 0.01; done"
            )
            await wait_until_async(lambda: "on" in polite.log_path.read_text())
            assert await polite.stop_async() == 7
            assert await program(made, "a", tmp_path, "sh", "-c", "kill -KILL $$").wait_async(DEADLINE_S) == -9
            assert await program(made, "a", tmp_path, "no-such-program").wait_async(DEADLINE_S) == 127

            namespace = pid_namespace(made.pid("a"))
            killed = program(made, "a", tmp_path, "sleep", "1000")
            await wait_until_async(lambda: len(processes_of(namespace)) == 2)
            killed.kill()
            await wait_until_async(lambda: processes_of(namespace) == [made.pid("a")])

    asyncio.run(life())


def test_a_service_bound_to_the_host_address_is_reachable_from_outside(tmp_path: Path) -> None:
    async def life() -> None:
        async with machines(tmp_path) as (made, port):
            program(made, "b", tmp_path, sys.executable, "-c", ECHO.replace("0.0.0.0", made.address("b")))
            await wait_for_echo(port)

    asyncio.run(life())


def test_orphans_are_reaped(tmp_path: Path) -> None:
    async def life() -> None:
        async with machines(tmp_path) as (made, _):
            output(made, "a", "(sleep 0.05 & sleep 0.06 &) >/dev/null 2>&1")
            namespace = pid_namespace(made.pid("a"))
            await wait_until_async(lambda: processes_of(namespace) == [made.pid("a")])

    asyncio.run(life())


def test_partitions_and_power_cuts_are_independent(tmp_path: Path) -> None:
    async def life() -> None:
        async with machines(tmp_path) as (made, _):
            await made.cut(both("a", "b"))
            await made.power_off("b")
            assert made.ways == frozenset(both("a", "b"))
            await made.power_on("b")
            await made.heal()
            assert made.ways == frozenset()

    asyncio.run(life())


STORY = """
import asyncio, subprocess, sys, time
from pathlib import Path
from plasmacloud.sandbox.network.machines import Machines
async def life():
    made = Machines(('a', 'b'), Path(sys.argv[1]))
    made.open()
    subprocess.Popen([*made.inside('b'), 'sleep', '1000'])
    await made.freeze('a')
    made.thaw('a')
    proof = await made.power_off('a')
    await made.power_on('a')
    print(proof.landed, made.pid('a'), made.pid('b'), flush=True)
    time.sleep(60)
asyncio.run(life())
"""


@pytest.mark.parametrize("root", [True, False], ids=["as-this-user", "as-nobody"])
def test_machines_end_with_the_process_that_made_them(root: bool, tmp_path: Path) -> None:
    """A killed process cannot clean up, so the kernel must do it."""
    before: list[str] = []
    if not root:
        if os.geteuid() != 0 or shutil.which("setpriv") is None:
            pytest.skip("only root can become nobody")
        before = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "--"]
        if subprocess.run([*before, "test", "-x", sys.executable], check=False).returncode != 0:
            pytest.skip("nobody may not use this environment")
        for directory in (tmp_path, *tmp_path.parents):
            if directory == Path(tempfile.gettempdir()):
                break
            directory.chmod(0o755)
        os.chown(tmp_path, 65534, 65534)
    maker = subprocess.Popen(
        [*before, sys.executable, "-c", STORY, str(tmp_path)], stdout=subprocess.PIPE, text=True, cwd=tmp_path
    )
    assert maker.stdout is not None
    landed, *pids = maker.stdout.readline().split()
    assert landed == "True"
    namespaces = [pid_namespace(int(pid)) for pid in pids]
    maker.send_signal(signal.SIGKILL)
    maker.communicate(timeout=DEADLINE_S)
    wait_until(lambda: not any(map(processes_of, namespaces)), "the machines have ended")


def test_a_port_that_is_taken_leaves_nothing_behind(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    made = Machines(("a", "b"), tmp_path, {"a": {port: 1}, "b": {port: 1}})
    with pytest.raises(ConfigError, match="cannot create network namespaces"):
        made.open()
    assert not made.running("a")


def test_a_missing_process_has_no_thread_states() -> None:
    assert thread_states(2**22 + 1) == ""

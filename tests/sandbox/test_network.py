"""Network partitions: their direction, their confirmation by dropped packets, and cleanup."""

import asyncio
import os
import random
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
from echo_client import wait_for_echo

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.sandbox.network import (
    MECHANISMS,
    NAMESPACES,
    PROXIES,
    DirectedLink,
    Network,
    Stopped,
    both,
    choose,
    isolate,
    make_network,
)
from plasmacloud.sandbox.network import namespaces as namespaces_module
from plasmacloud.sandbox.network.impairment import ImpairedLink, Impairment
from plasmacloud.sandbox.network.namespaces import namespaces_problem, read_counters
from plasmacloud.sandbox.network.proxies import ProxyNetwork
from support.wait import DEADLINE_S, wait_until, wait_until_async

ECHO = """
import socket, sys, threading
def echo(link):
    while data := link.recv(100):
        link.send(data)
listener = socket.create_server((sys.argv[1], int(sys.argv[2])))
while True:
    threading.Thread(target=echo, args=(listener.accept()[0],), daemon=True).start()
"""
CALLER = """
import socket, sys, time
link = socket.create_connection((sys.argv[1], int(sys.argv[2])))
for number in range(100000):
    link.send(b'x')
    if not link.recv(1):
        break
    print(number, flush=True)
    time.sleep(0.01)
"""


class Slow(ProxyNetwork):
    """Takes ``turns`` of the event loop to apply each change."""

    turns = (10, 1)
    applied: frozenset[DirectedLink] = frozenset()

    async def _apply(self) -> None:
        wanted, (turns, *rest) = self.ways, self.turns
        self.turns = tuple(rest)
        for _ in range(turns):
            await asyncio.sleep(0)
        self.applied = wanted


def test_the_newest_of_two_changes_is_the_last_to_be_applied() -> None:
    async def change() -> frozenset[DirectedLink]:
        network = Slow({"a": (), "b": (), "c": ()})
        await asyncio.gather(network.cut(isolate("a", "abc")), network.mend(both("a", "b")))
        return network.applied

    assert asyncio.run(change()) == {*both("a", "c")}


def test_counters_are_read_from_what_nft_prints() -> None:
    listing = (
        b'{"nftables": [{"metainfo": {"version": "1.0.6"}}, {"table": {"family": "bridge", "name": "t"}}, {"rule": '
        b'{"chain": "cut", "comment": "n1>db", "expr": [{"match": {"op": "==", "left": {"meta": {"key": "iifname"}}, '
        b'"right": "v1"}}, {"counter": {"packets": 5, "bytes": 291}}, {"drop": null}]}}]}'
    )
    assert read_counters(listing) == {DirectedLink("n1", "db"): Stopped(5, 291)}


def test_partitions_expand_to_directed_links() -> None:
    assert both("a", "b") == (DirectedLink("a", "b"), DirectedLink("b", "a"))
    assert set(isolate("a", ["a", "b", "c"])) == {
        DirectedLink("a", "b"),
        DirectedLink("b", "a"),
        DirectedLink("a", "c"),
        DirectedLink("c", "a"),
    }


def test_proxies_are_used_if_requested_or_if_namespaces_are_unavailable(monkeypatch: pytest.MonkeyPatch) -> None:
    assert choose(PROXIES) == (PROXIES, "proxies were requested")
    with pytest.raises(ConfigError, match="unknown network mechanism 'magic'"):
        choose("magic")
    monkeypatch.setattr(namespaces_module, "_tried", lambda: (None, "not on Tuesdays"))
    assert choose(None) == (PROXIES, "no network namespaces: not on Tuesdays")
    with pytest.raises(ConfigError, match="not on Tuesdays"):
        choose(NAMESPACES)
    monkeypatch.setattr(namespaces_module, "_tried", lambda: (True, None))
    assert choose(None) == (NAMESPACES, "")


def test_a_partition_is_confirmed_only_by_a_dropped_packet_on_every_link() -> None:
    class Counting(ProxyNetwork):
        silent = 0

        async def stopped(self) -> dict[DirectedLink, Stopped]:
            return {DirectedLink("a", "b"): Stopped(3, 30), DirectedLink("b", "a"): Stopped(self.silent, 0)}

    network = Counting({"a": (), "b": ()})
    assert asyncio.run(network.proof())[0] is False
    network.silent = 1
    assert asyncio.run(network.proof())[0] is True
    assert asyncio.run(ProxyNetwork({"a": ()}).proof()) == (False, "proxies on loopback: nothing is cut")


def made(mechanism: str, directory: Path) -> tuple[Network, int]:
    if mechanism == NAMESPACES and namespaces_problem() is not None:
        pytest.skip(f"no network namespaces here: {namespaces_problem()}")
    (port,) = free_ports(1)
    return make_network(mechanism, {"a": (), "b": (port,)}, directory), port


async def answers(log: Path, more: int) -> None:
    """Wait for this number of further responses in the caller's log."""
    wanted = count(log) + more
    await wait_until_async(lambda: count(log) >= wanted, f"{more} more answers")


def count(log: Path) -> int:
    return log.read_text().count("\n") if log.exists() else 0


async def stopped_on(network: Network, *ways: DirectedLink) -> None:
    """Wait until traffic was dropped on one of these links."""

    async def dropped() -> bool:
        counters = await network.stopped()
        return any(counters[way].packets for way in ways)

    await wait_until_async(dropped, "a packet is dropped")


@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_links_can_be_cut_in_one_or_both_directions_and_healed(mechanism: str, tmp_path: Path) -> None:
    network, port = made(mechanism, tmp_path)
    programs: list[ManagedProcess] = []

    def start(host: str, text: str, *words: str) -> Path:
        argv = [*network.inside(host), sys.executable, "-u", "-c", text, *words]
        programs.append(ManagedProcess(host, argv, log_path=tmp_path / f"{host}.log"))
        programs[-1].start()
        return programs[-1].log_path

    async def life() -> None:
        where = network.reach("a", "b", port)
        await network.start()
        start("b", ECHO, network.listen("b"), str(port))
        await wait_for_echo(port)
        said = start("a", CALLER, where[0], str(where[1]))
        await answers(said, 10)

        await network.cut(both("a", "b"))
        await stopped_on(network, *both("a", "b"))  # what was under way: the question or its answer
        before = count(said)
        await wait_for_echo(port)  # the port on loopback is never cut
        await asyncio.sleep(0.2)
        assert count(said) <= before + 1
        assert "a -> b" in (await network.proof())[1]

        await network.heal()
        assert await network.stopped() == {}
        await answers(said, 10)

        await network.cut([DirectedLink("b", "a")])
        await stopped_on(network, DirectedLink("b", "a"))
        assert set(await network.stopped()) == {DirectedLink("b", "a")}
        assert (await network.proof())[0]
        await network.heal()
        await answers(said, 10)

    async def life_and_death() -> None:
        network.open()
        try:
            await life()
        finally:
            for program in programs:
                program.kill()
            network.close()
            network.close()
            await asyncio.sleep(0.05)  # for transports that were aborted

    asyncio.run(life_and_death())


def test_an_impaired_link_delays_throttles_and_drops_without_reordering() -> None:
    slow = ImpairedLink(Impairment(delay_ms=20, jitter_ms=15), random.Random(1))
    arrivals = [slow.arrival_s(number / 1000, 100) for number in range(200)]
    assert arrivals == sorted(arrivals)
    assert all(number / 1000 + 0.005 <= each for number, each in enumerate(arrivals))
    assert max(each - number / 1000 for number, each in enumerate(arrivals)) <= 0.035 + 1e-9

    narrow = ImpairedLink(Impairment(bytes_per_s=1000), random.Random(1))
    assert [narrow.arrival_s(5.0, 500) for _ in range(3)] == [5.5, 6.0, 6.5]
    assert (narrow.loses(5.0), narrow.loses(5.6)) == (True, False)  # the buffer is full, and has room again

    lossy = ImpairedLink(Impairment(loss=0.1), random.Random(1))
    assert 50 < sum(lossy.loses(0.0) for _ in range(1000)) < 150


@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_impaired_links_are_slow_and_can_be_cut_and_repaired(mechanism: str, tmp_path: Path) -> None:
    network, port = made(mechanism, tmp_path)
    programs: list[ManagedProcess] = []

    async def life() -> None:
        host, number = network.reach("a", "b", port)
        await network.start()
        for name, text, *words in (("b", ECHO, network.listen("b"), str(port)), ("a", CALLER, host, str(number))):
            argv = [*network.inside(name), sys.executable, "-u", "-c", text, *words]
            programs.append(ManagedProcess(name, argv, log_path=tmp_path / f"{name}.log"))
            programs[-1].start()
            await wait_for_echo(port)
        said = programs[-1].log_path
        await answers(said, 5)

        await network.impair(both("a", "b"), Impairment(delay_ms=100))
        began = time.monotonic()
        await answers(said, 5)
        assert time.monotonic() - began > 0.6  # the first may have been under way
        assert all(each.packets >= 3 for each in (await network.carried()).values())

        await network.cut([DirectedLink("a", "b")])
        await stopped_on(network, DirectedLink("a", "b"))
        await network.heal()
        await answers(said, 1)
        await network.repair(both("a", "b"))
        assert await network.carried() == {}
        await answers(said, 10)

    async def life_and_death() -> None:
        network.open()
        try:
            await life()
        finally:
            for program in programs:
                program.kill()
            network.close()
            await asyncio.sleep(0.05)  # for transports that were aborted

    asyncio.run(life_and_death())


def test_a_port_that_is_taken_leaves_nothing_behind(tmp_path: Path) -> None:
    network, port = made(NAMESPACES, tmp_path)

    with (
        socket.create_server(("127.0.0.1", port)),
        pytest.raises(ConfigError, match="cannot create network namespaces"),
    ):
        network.open()
    assert first_processes(tmp_path) == []


def test_namespaces_end_with_the_process_that_made_them(tmp_path: Path) -> None:
    """A killed process cannot clean up, so the kernel must do it."""
    made(NAMESPACES, tmp_path)
    (port,) = free_ports(1)
    text = (
        "import sys, time; from pathlib import Path; from plasmacloud.sandbox.network import make_network\n"
        f"network = make_network('namespaces', {{'a': (), 'b': ({port},)}}, Path({str(tmp_path)!r}))\n"
        "network.open(); print('open', flush=True); time.sleep(60)"
    )
    maker = subprocess.Popen([sys.executable, "-c", text], stdout=subprocess.PIPE, text=True)
    assert maker.stdout is not None
    assert maker.stdout.readline() == "open\n"
    pids = [int((tmp_path / f"forwarder-{name}.log").read_text().split()[1]) for name in ("switch", "a", "b")]
    assert all(Path(f"/proc/{pid}").exists() for pid in pids)
    maker.send_signal(signal.SIGKILL)
    maker.communicate(timeout=DEADLINE_S)
    wait_until(lambda: not any(map(alive, pids)), "the forwarders have ended")


def alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def first_processes(directory: Path) -> list[int]:
    """First processes of this directory's network that still run."""
    said = [log.read_text() for log in directory.glob("forwarder-*.log")]
    pids = [int(text.split()[1]) for text in said if text.startswith("ready ")]
    return [pid for pid in pids if alive(pid) and pid != os.getpid()]

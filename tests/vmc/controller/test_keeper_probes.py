"""What the controller learns from connecting to keepers, with real sockets on loopback addresses."""

import asyncio
import contextlib
import socket
from types import SimpleNamespace

import pytest

from plasmacloud.base.boot_id import boot_id
from plasmacloud.vmc.controller.restart import probes
from plasmacloud.vmc.controller.restart.rule import Reply
from plasmacloud.vmc.model.records import HostLinks, HostRecord

ABSENCE = ("h1", 7)


@pytest.fixture
def port(monkeypatch):
    """Return a function that opens a port which accepts, refuses or drops connections."""
    monkeypatch.setattr(probes, "_TIMEOUTS_S", (0.1, 0.1))

    def open_port(behaviour, address="127.0.0.1", number=0):
        server = stack.enter_context(socket.socket())
        server.bind((address, number))
        if behaviour != "refuses":
            server.listen(0 if behaviour == "drops" else 8)  # It never accepts, like a frozen keeper.
        if behaviour == "drops":  # The kernel ignores further connections while the queue is full.
            stack.enter_context(socket.create_connection(server.getsockname()))
        return server.getsockname()[1]

    with contextlib.ExitStack() as stack:
        yield open_port


def host(number, *addresses, boot=None, console="127.0.0.1"):
    links = HostLinks(addresses, addresses)
    hardware = {"accelerator": "tcg", "qemu": "7.2", "cpus": 1, "memory_mib": 1}
    return HostRecord(
        name="h", incarnation="1", boot_id=boot or boot_id(), console=f"{console}:{number}", links=links, **hardware
    )


def probe(absent, *others):
    return asyncio.run(probes.probe_hosts({ABSENCE: absent}, others))[ABSENCE]


@pytest.mark.parametrize(
    ("keeper", "expected"), [("accepts", Reply.ANSWERS), ("refuses", Reply.REFUSES), ("drops", Reply.SILENT)]
)
def test_only_a_refusal_shows_that_a_keeper_is_gone(port, keeper, expected):
    assert probe(host(port(keeper)), host(port("accepts"))) is expected


@pytest.mark.parametrize(
    ("second_link", "witness", "expected"),
    [("drops", "accepts", Reply.SILENT_ALONE), ("drops", "drops", Reply.SILENT), ("refuses", "accepts", Reply.ANSWERS)],
)
def test_silence_counts_only_on_all_links_and_while_the_other_hosts_answer(port, second_link, witness, expected):
    number = port(second_link, "127.0.0.2", port("drops"))
    assert probe(host(number, "127.0.0.1", "127.0.0.2"), host(port("accepts")), host(port(witness))) is expected


def test_silence_does_not_count_without_another_host_that_answers(port):
    number = port("drops", "127.0.0.2", port("drops"))
    assert probe(host(number, "127.0.0.1", "127.0.0.2")) is Reply.SILENT


@pytest.mark.parametrize("console", ["127.0.0.1", "0.0.0.0"])
def test_the_loopback_address_of_another_machine_is_not_probed(port, console):
    assert probe(host(port("refuses"), boot="another", console=console)) is Reply.SILENT


def test_a_host_that_was_not_probed_at_all_does_not_count_as_silent_alone(port):
    unprobed = host(port("refuses"), "127.0.0.1", "127.0.0.2", boot="another")
    assert probe(unprobed, host(port("accepts"))) is Reply.SILENT


@pytest.mark.parametrize(("link", "expected"), [("drops", Reply.SILENT_ALONE), ("refuses", Reply.ANSWERS)])
def test_a_host_behind_a_forwarded_port_is_probed_on_its_links(port, monkeypatch, link, expected):
    monkeypatch.setattr(probes, "_is_this_machine", "127.0.0.1".__eq__)
    number = port(link, "127.0.0.2", port(link, "127.0.0.3"))
    assert probe(host(number, "127.0.0.2", "127.0.0.3", boot="another"), host(port("accepts"))) is expected


def test_rounds_run_one_at_a_time_with_a_pause_and_old_replies_are_dropped(monkeypatch):
    async def probe_hosts(absent, _others):
        rounds.append(len(absent))
        return dict.fromkeys(absent, Reply.REFUSES)

    async def ask(at_s, *absent):
        clock.monotonic = lambda: at_s
        replies = prober(dict.fromkeys(absent), [])
        await asyncio.sleep(0)
        return list(replies)

    async def main():
        assert prober({ABSENCE: None}, []) == {}
        assert await ask(1.0, ABSENCE) == [], "the first round is still running"
        assert (await ask(1.1, ABSENCE), rounds) == ([ABSENCE], [1])
        assert (await ask(1.1, ABSENCE, other), rounds) == ([], [1, 2]), "a new absence does not wait for the pause"
        assert (await ask(1.5, ABSENCE), rounds) == ([ABSENCE, other], [1, 2, 1])
        assert await ask(9.0, ABSENCE) == []
        await prober.close()

    prober, rounds, other, clock = probes.KeeperProbes(), [], ("h2", 8), SimpleNamespace(monotonic=lambda: 1.0)
    monkeypatch.setattr(probes, "time", clock)
    monkeypatch.setattr(probes, "probe_hosts", probe_hosts)
    asyncio.run(main())

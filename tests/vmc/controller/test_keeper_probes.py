"""What the controller learns from connecting to keepers, with real sockets on loopback addresses."""

import asyncio
import contextlib
import socket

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


def host(number, *addresses, boot=None):
    links = HostLinks(addresses, addresses)
    hardware = {"accelerator": "tcg", "qemu": "7.2", "cpus": 1, "memory_mib": 1}
    return HostRecord(
        name="h", incarnation="1", boot_id=boot or boot_id(), console=f"127.0.0.1:{number}", links=links, **hardware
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


def test_the_loopback_address_of_another_machine_is_not_probed(port):
    assert probe(host(port("refuses"), boot="another")) is Reply.SILENT


@pytest.mark.parametrize(("link", "expected"), [("drops", Reply.SILENT_ALONE), ("refuses", Reply.ANSWERS)])
def test_a_host_behind_a_forwarded_port_is_probed_on_its_links(port, monkeypatch, link, expected):
    monkeypatch.setattr(probes, "_is_this_machine", "127.0.0.1".__eq__)
    number = port(link, "127.0.0.2", port(link, "127.0.0.3"))
    assert probe(host(number, "127.0.0.2", "127.0.0.3", boot="another"), host(port("accepts"))) is expected

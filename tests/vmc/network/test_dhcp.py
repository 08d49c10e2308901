"""How a guest learns its address."""

import asyncio
import contextlib
import shutil
import socket
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plasmacloud.vmc.model.guest_addresses import address_of
from plasmacloud.vmc.network import dhcp
from plasmacloud.vmc.network.control_protocol import NicLink, SwitchSpec
from plasmacloud.vmc.network.dhcp import answer, is_from_server
from plasmacloud.vmc.network.guest_port import GuestPort
from plasmacloud.vmc.network.switch import Switch
from support.virtual_time import in_virtual_time
from support.wait import DEADLINE_S

CARD = bytes.fromhex("525400aabbcc")
ADDRESS = bytes((10, 0xAA, 0xBB, 0xCC))
DISCOVER = b"\x35\x01\x01"
REQUEST = b"\x35\x01\x03"
THIS_SERVER = b"\x36\x04" + dhcp.SERVER.packed


def asked(options: bytes, card: bytes = CARD, has: bytes = bytes(4)) -> bytes:
    """A guest's frame, byte by byte as RFC 2131 has it."""
    message = bytes.fromhex("01010600") + b"\x12\x34\x56\x78" + bytes(4) + has + bytes(12) + card.ljust(16, b"\0")
    message += bytes(192) + bytes.fromhex("63825363") + options + b"\xff"
    packet = bytes.fromhex("00440043") + (len(message) + 8).to_bytes(2) + bytes(2) + message
    head = b"\x45\x00" + (len(packet) + 20).to_bytes(2) + bytes.fromhex("0000000040110000") + bytes(4) + b"\xff" * 4
    return b"\xff" * 6 + card + b"\x08\x00" + head + packet


def told(frame: bytes) -> tuple[int, bytes, bytes]:
    """The type of an answer, the number of the question, and the address."""
    assert frame[42] == 2
    options = frame[42 + 240 :]
    assert options[:2] == b"\x35\x01"
    return options[2], frame[46:50], frame[58:62]


def test_the_ip_address_is_derived_from_the_mac_address() -> None:
    assert str(address_of(CARD)) == "10.170.187.204"
    assert address_of(b"\x02\x00\x00\xaa\xbb\xcc") is None
    assert address_of(bytes.fromhex("525400000000")) is None


def test_a_guest_gets_its_address_and_no_other() -> None:
    offer = answer(asked(DISCOVER))
    assert offer is not None
    assert told(offer.frame) == (2, b"\x12\x34\x56\x78", ADDRESS)
    assert not offer.at_once, "there may be another server"
    taken = answer(asked(REQUEST + THIS_SERVER + b"\x32\x04" + ADDRESS))
    assert taken is not None
    assert (told(taken.frame)[0], taken.at_once) == (5, True)
    renewed = answer(asked(REQUEST, has=ADDRESS))
    assert renewed is not None
    assert (told(renewed.frame)[0], renewed.at_once) == (5, False)
    wrong = answer(asked(REQUEST + b"\x32\x04\x0a\x00\x00\x07"))
    assert wrong is not None
    assert told(wrong.frame)[::2] == (6, bytes(4))
    assert is_from_server(offer.frame)


@pytest.mark.parametrize(
    "frame",
    [
        asked(REQUEST + b"\x36\x04\x0a\x00\x00\x01"),  # of another server
        asked(DISCOVER, card=b"\x02\x00\x00\xaa\xbb\xcc"),
        asked(b"\x35\x01\x07"),  # it gives its address back
        asked(DISCOVER)[:200],
        asked(DISCOVER).replace(CARD, b"\x52\x54\x00\x00\x00\x01", 1),  # for somebody else
    ],
)
def test_unknown_clients_get_no_answer(frame: bytes) -> None:
    assert answer(frame) is None


@given(st.binary(max_size=400), st.integers(0, 300))
def test_malformed_frames_do_not_crash_the_server(noise: bytes, at: int) -> None:
    frame = asked(DISCOVER)
    for each in (noise, frame[:at] + noise, frame[:at] + noise + frame[at + len(noise) :]):
        answer(each)
        is_from_server(each)


def test_busybox_udhcpc_gets_a_lease(kernel_guest: Callable[..., tuple[str, ...]], tmp_path: Path) -> None:
    if not shutil.which("busybox"):
        pytest.skip("busybox is missing")
    told = tmp_path / "told"
    told.write_text('#!/bin/sh\ntest "$1" != bound || echo "$ip $subnet $lease $router"\n')
    told.chmod(0o700)
    client = ("busybox", "udhcpc", "-i", "card0", "-f", "-q", "-n", "-t", "5", "-T", "2", "-s", str(told))

    async def test() -> bytes:
        switch = Switch("h1")
        switch.apply(SwitchSpec(guests=(NicLink("g1", "lan"),)))
        words = kernel_guest("g1", CARD.hex(":"), "-", *client)
        asking = await asyncio.create_subprocess_exec(*words, stdout=subprocess.PIPE)
        async with asyncio.timeout(DEADLINE_S):
            said, _ = await asking.communicate()
        switch.apply(SwitchSpec())
        return said

    assert asyncio.run(test()).split() == [b"10.170.187.204", b"255.0.0.0", b"4294967295"]


async def replies_to_a_quick_client(other_server: bool) -> list[int]:
    """Send a DISCOVER every 0.1 s for two seconds, and return the types of the switch's replies."""
    theirs = answer(asked(DISCOVER), "172.20.0.5/28").frame
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as nic:
        nic.setblocking(False)
        nic.bind("g1.nic")
        port, frames = GuestPort("g1", lambda *_: None), []
        for _ in range(20):
            nic.sendto(asked(DISCOVER), "g1.port")
            await asyncio.sleep(0.1)
            if other_server:
                port.send(b"", theirs, None)
            with contextlib.suppress(BlockingIOError):
                while True:
                    frames.append(nic.recv(2000))
        port.close()
    return [told(frame)[0] for frame in frames if frame != theirs]


@in_virtual_time
async def test_a_client_that_asks_again_within_the_delay_gets_offers(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert set(await replies_to_a_quick_client(other_server=False)) == {2}


@in_virtual_time
async def test_the_switch_makes_no_offer_if_another_server_answers_first(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert await replies_to_a_quick_client(other_server=True) == []


def test_on_a_described_network_it_gets_the_address_and_the_mask_of_its_record() -> None:
    given, server = bytes((172, 20, 0, 5)), b"\x36\x04" + bytes((172, 20, 0, 1))
    taken = answer(asked(REQUEST + server, has=given), "172.20.0.5/28")
    assert taken is not None
    assert told(taken.frame)[::2] == (5, given)
    assert b"\x01\x04\xff\xff\xff\xf0" in taken.frame

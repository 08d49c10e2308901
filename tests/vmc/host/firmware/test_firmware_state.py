"""The volumes of the TPM and of UEFI variables, and the client of the guest agent."""

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from typing import cast

import pytest

from plasmacloud.vmc.host.firmware.state_volume import StateVolume
from plasmacloud.vmc.host.firmware.tpm import SLOT_BYTES, SavedState, encode_slot, newest_state
from plasmacloud.vmc.host.firmware.variables import Flash
from plasmacloud.vmc.host.qemu import guest_agent


def volume(first: bytes = b"", second: bytes = b"") -> bytes:
    return first.ljust(SLOT_BYTES, b"\0") + second.ljust(SLOT_BYTES, b"\0")


def test_a_torn_write_leaves_the_previous_tpm_state() -> None:
    one, two, three = (SavedState(number, bytes([number]) * 2000) for number in (1, 2, 3))
    assert newest_state(volume()) == newest_state(volume(second=encode_slot(one)[:512])) == SavedState()
    assert newest_state(volume(encode_slot(two), encode_slot(one))) == two
    assert newest_state(volume(encode_slot(two), encode_slot(three))) == three
    assert newest_state(volume(encode_slot(two), encode_slot(three)[:512] + encode_slot(one)[512:])) == two


def test_a_damaged_tpm_state_is_not_replaced_by_a_new_tpm() -> None:
    with pytest.raises(ValueError, match="damaged"):
        newest_state(volume(b"garbage", b"garbage"))


class RecordingVolume:
    """Stands in for a `StateVolume`."""

    def __init__(self) -> None:
        self.writes: list[tuple[int, bytes]] = []

    def persistently(self, work: Callable[[bool], None]) -> None:
        work(False)

    def write(self, offset: int, data: bytes) -> None:
        self.writes.append((offset, data.rstrip(b"\xff")))


def test_a_uefi_variable_reaches_its_volume_in_order_before_its_commit_returns() -> None:
    recorded = RecordingVolume()
    flash = Flash(b"\xff" * 1024, cast(StateVolume, recorded))
    for offset, data in ((0, b"\x7f"), (0, b"\x7fa"), (512, b"b"), (512, b"bc")):
        flash.write(offset, data.ljust(512, b"\xff"))
    assert recorded.writes == []
    flash.write(0, b"\x3fa".ljust(512, b"\xff"))
    assert recorded.writes == [(0, b"\x7fa"), (512, b"bc"), (0, b"\x3fa")]


def addresses_from(answer: bytes, directory: Path) -> tuple[str, ...]:
    async def agent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        token = json.loads((await reader.readline())[1:])["arguments"]["id"]
        writer.write(b'{"return": "left over"}\n\xff{"return": -1}\n\xff{"return": %d}\n' % token)
        await reader.readline()
        writer.write(answer + b"\n")
        writer.close()

    async def ask() -> tuple[str, ...]:
        async with await asyncio.start_unix_server(agent, directory / "qga"):
            return await guest_agent.addresses(str(directory / "qga"))

    return asyncio.run(ask())


def test_only_usable_ip_addresses_are_taken_from_the_guest_agent(tmp_path: Path) -> None:
    said = ["127.0.0.1", "fe80::1%eth0", "\x1b[2J", "192.0.2.7", "2001:DB8::1"]
    answer = {"return": [{"name": "down"}, {"ip-addresses": [{"ip-address": each} for each in said]}]}
    assert addresses_from(json.dumps(answer).encode(), tmp_path) == ("192.0.2.7", "2001:db8::1")


@pytest.mark.parametrize("answer", [b"", b"[]", b'{"return": 3}', b'{"error": {}}', b"x" * (2 << 20)], ids=range(5))
def test_a_bad_answer_is_an_error(answer: bytes, tmp_path: Path) -> None:
    with pytest.raises(guest_agent.GuestAgentError):
        addresses_from(answer, tmp_path)

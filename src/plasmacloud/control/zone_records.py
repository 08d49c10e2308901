"""The zones of machines, as recorded in the store. `base.zones` has the placement rule.

There is one record per machine, which operators write. PlasmaVMC reads the
records directly. The servers of other services copy their machine's zone into their own registration.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.client import Client, KeyValue, RequestRefused
from plasmacloud.rpc.status import StatusCode

ZONES: Final = store_keys.VM_STATE + "zones/"
"""The key prefix, followed by the machine's name. It lies in the range that hosts and storage servers already watch."""
REFRESH_S: Final = 3.0
"""How often a server reads its machine's zone."""


class ZoneRecord(msgspec.Struct, frozen=True):
    """The zone of one machine."""

    zone: str


def encode_zone(zone: str) -> bytes:
    return msgspec.json.encode(ZoneRecord(zone))


def decode_zones(stored: Iterable[KeyValue]) -> dict[str, str]:
    """Return the zones by machine. A machine with an undecodable record has no zone, which `plasma status` reports."""
    zones = {}
    for kv in stored:
        try:
            zones[kv.key.decode().removeprefix(ZONES)] = msgspec.json.decode(kv.value, type=ZoneRecord).zone
        except (msgspec.MsgspecError, UnicodeError):
            continue
    return zones


async def read_zones(client: Client) -> dict[str, str]:
    """Return the zones by machine. Raises `ClientError`."""
    return decode_zones(await client.get(ZONES, prefix=True))


async def read_zone(client: Client, machine: str) -> str:
    """Return a machine's zone, or an empty string. Raises `ClientError`."""
    try:
        return decode_zones(await client.get(ZONES + machine)).get(machine, "")
    except RequestRefused as error:
        if error.code == StatusCode.PERMISSION_DENIED:  # The server's store user is limited to its service's keys.
            return ""
        raise

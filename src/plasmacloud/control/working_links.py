"""The addresses at which a machine with several networks currently exchanges link probes with other machines.

The machine's cluster role keeps them at ``working-links/MACHINE`` on a lease, and its VM host reads them there.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client.types import KeyValue

WORKING_LINKS: Final = store_keys.VM_STATE + "working-links/"
"""The key prefix. It lies in the range that a VM host watches."""


class _Report(msgspec.Struct, frozen=True):
    addresses: tuple[str, ...]


def encode_working_links(addresses: Iterable[str]) -> bytes:
    return msgspec.json.encode(_Report(tuple(sorted(addresses))))


def decode_working_links(stored: KeyValue) -> tuple[str, ...]:
    """Return the addresses of a report. An undecodable report vouches for none."""
    return report.addresses if (report := decode_or_none(stored, _Report)) else ()

"""Records the space and the object locks of the cluster's destinations, so that showing them costs no request there."""

import time
from typing import Final

import msgspec

from plasmacloud.backup.catalog.entries import place_digest
from plasmacloud.backup.catalog.index import all_entries
from plasmacloud.backup.catalog.registry import Destination, existing_home
from plasmacloud.backup.management.contents import read_contents
from plasmacloud.backup.records import USAGE, Usage
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import Client

_MEASURE_EVERY_NS: Final = 20 * 3600 * 10**9
"""A little less than a day, so that each run of a nightly job measures."""


async def measure(client: Client, destination: Destination) -> None:
    """Measure a destination, which lists all of its files. Raises `PlasmaError`."""
    contents = await read_contents(await existing_home(client, destination))
    sources = {it.source: (it.used_bytes, it.locked_until_ns) for it in contents.sources if it.used_bytes is not None}
    usage = Usage(
        measured_ns=time.time_ns(), used_bytes=contents.used_bytes, free_bytes=contents.free_bytes, sources=sources
    )
    await client.put(USAGE + place_digest(destination.place), msgspec.json.encode(usage))


async def measure_if_due(client: Client, destination: Destination) -> None:
    """Measure a destination once a day, and whenever it has new sources. Raises `PlasmaError`."""
    usage = decode_or_none((await client.get(USAGE + place_digest(destination.place))).first, Usage)
    if usage is not None and 0 <= time.time_ns() - usage.measured_ns < _MEASURE_EVERY_NS:
        folders = {each.folder for each in await all_entries(client) if each.place == destination.place}
        if folders <= usage.sources.keys():
            return
    await measure(client, destination)

"""Asks the other machines to read a chunk for which this one gets a read error, before its data is given up.

The request is a leased key, and each backup scheduler with access to the destination answers below it. A read error
may be the fault of one machine's mount, so only a chunk that fails on every machine counts as damaged.
"""

import asyncio
import contextlib
import secrets
from typing import Final

import msgspec

from plasmacloud.backup.catalog.registry import Destination, Destinations, existing_home
from plasmacloud.backup.chunks.blobs import is_read_error
from plasmacloud.backup.gaps import read_setup
from plasmacloud.base import store_keys
from plasmacloud.base.errors import PlasmaError, StorageError
from plasmacloud.base.waiting import Polling
from plasmacloud.client import Client

_REQUESTS: Final = store_keys.BACKUP + "second-reads/requests/"
_ANSWERS: Final = store_keys.BACKUP + "second-reads/answers/"
_ANSWER_S: Final = 60.0
_TTL_S: Final = 30
_POLL_S: Final = 0.1
_RETRY_S: Final = 2.0
_READABLE: Final = b"readable"
_UNREADABLE: Final = b"unreadable"


class _Request(msgspec.Struct, frozen=True):
    place: str
    folder: str
    chunk: str


async def confirm_unreadable(client: Client, place: str, folder: str, chunk: str) -> None:
    """Raise `StorageError` unless every running machine that can use ``place`` fails to read the chunk too."""
    machines = {each.machine for each in (await read_setup(client)).machines if each.problems.get(place) == ""}
    if not machines:  # It is none of the cluster's destinations, or only this machine has it.
        return
    prefix, answers = f"{_ANSWERS}{(name := secrets.token_hex(8))}/", dict[str, bytes]()
    async with client.lease(_TTL_S) as lease:
        await client.put(_REQUESTS + name, msgspec.json.encode(_Request(place, folder, chunk)), lease=lease.id)
        async for _ in Polling(_ANSWER_S, _POLL_S):
            answers = {it.key.decode().removeprefix(prefix): it.value for it in await client.get(prefix, prefix=True)}
            if _READABLE in answers.values() or answers.keys() >= machines:
                break
    problem = f"nothing was restored as zeros: this machine cannot read the chunk {chunk}"
    if able := sorted(machine for machine, answer in answers.items() if answer == _READABLE):
        raise StorageError(f"{problem}, but {able[0]} can", hint=f"repeat the command, if necessary on {able[0]}")
    if silent := sorted(machine for machine in machines if answers.get(machine) != _UNREADABLE):
        hint = "check their mounts with `plasma backup destination list`, and try again"
        raise StorageError(f"{problem}, and {', '.join(silent)} could not try it", hint=hint)


async def answer_second_reads(client: Client, machine: str, destinations: Destinations) -> None:
    """Answer the requests until cancelled."""
    answered: set[str] = set()
    while True:
        with contextlib.suppress(PlasmaError):
            async with client.mirror([_REQUESTS]) as mirror:
                while True:
                    revision, requests = mirror.revision, dict(mirror.view)
                    answered &= requests.keys()
                    for key in sorted(requests.keys() - answered):
                        request = msgspec.json.decode(requests[key].value, type=_Request)
                        answer = await _try_read(client, destinations, request)
                        name = f"{_ANSWERS}{key.removeprefix(_REQUESTS)}/{machine}"
                        await client.put(name, answer, lease=requests[key].lease)
                        answered.add(key)
                    await mirror.changed(revision, _ANSWER_S)
        await asyncio.sleep(_RETRY_S)


async def _try_read(client: Client, destinations: Destinations, request: _Request) -> bytes:
    """Return the outcome, which is empty if this machine cannot use the destination at all."""

    async def read(destination: Destination) -> bytes:
        async with (await existing_home(client, destination)).below(request.folder).blobs() as blobs:
            try:
                return _UNREADABLE if await blobs.read(f"chunks/{request.chunk}") is None else _READABLE
            except StorageError as error:
                return _UNREADABLE if is_read_error(error) else b""

    with contextlib.suppress(PlasmaError):
        if (destination := (await destinations.by_place(client)).get(request.place)) is not None:
            return await destinations.with_deadline(destination, lambda: read(destination))
    return b""

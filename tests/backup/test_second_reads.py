"""A restore gives up a chunk with a read error only once every machine has failed on it."""

import asyncio
import contextlib
import contextvars
import errno

import msgspec
import pytest

from plasmacloud.backup import second_reads
from plasmacloud.backup.catalog.registry import Destination, Destinations
from plasmacloud.backup.chunks.manifest import Chunk, Manifest, StoredFile
from plasmacloud.backup.chunks.reader import ChunkReader
from plasmacloud.backup.records import ACCESS, MachineAccess
from plasmacloud.base.errors import StorageError
from plasmacloud.base.tasks import cancel_all
from support.memory_store import MemoryClient
from support.virtual_time import in_virtual_time

NAS = Destination(name="", place="/mnt/nas")
ERROR = contextvars.ContextVar("the error of this machine's mount", default=errno.EIO)


class Share:
    def below(self, _folder):
        return self

    def blobs(self):
        return contextlib.nullcontext(self)

    async def read(self, _name):
        if code := ERROR.get():
            raise StorageError("cannot read") from OSError(code, "")
        return b"data"


@pytest.mark.parametrize(
    ("errors", "refusal"),
    [
        ({}, ""),
        ({"n1": errno.EIO, "n2": errno.EIO}, ""),
        ({"n1": errno.EIO, "n2": 0}, "but n2 can"),
        ({"n1": errno.EIO, "n2": errno.ESTALE}, "n2 could not try it"),
        ({"n1": errno.EIO, "n2": None}, "n2 could not try it"),
    ],
)
@in_virtual_time
async def test_a_chunk_becomes_zeros_only_if_no_machine_can_read_it(monkeypatch, errors, refusal):
    async def scheduler(machine):
        ERROR.set(errors[machine])
        await second_reads.answer_second_reads(client, machine, Destinations([NAS]))

    client, lost = MemoryClient(), []
    client.store.are_watches_stalled = False
    monkeypatch.setattr(second_reads, "existing_home", lambda *_: asyncio.sleep(0, Share()))
    for machine in errors:
        await client.put(
            ACCESS + machine, msgspec.json.encode(MachineAccess(machine=machine, problems={NAS.place: ""}))
        )
    schedulers = [asyncio.create_task(scheduler(each)) for each in errors if errors[each] is not None]
    manifest = Manifest(source="vms/a", files={"": StoredFile(4, [(0, 4, 0, 0)])}, chunks=[Chunk("b/0", b"", 4)])
    reader = ChunkReader(Share(), manifest, None)
    reader.confirm_unreadable = lambda chunk: second_reads.confirm_unreadable(client, NAS.place, "vms/a", chunk)
    with pytest.raises(StorageError, match=refusal) if refusal else contextlib.nullcontext():
        assert not [each async for each in reader.read_allocated("", lost.append)]
    await cancel_all(*schedulers)
    assert lost == ([] if refusal else [(0, 4)])

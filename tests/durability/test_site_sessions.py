"""A storage server sends and accepts rounds only while the records and its own role allow that."""

import asyncio
import threading
from types import SimpleNamespace
from unittest import mock

import pytest
from disk_rig import DiskServer
from msgspec.structs import replace
from site_rig import LINK, Connection, content, open_disk, write

from plasmacloud.vmc.model.records import Owner, Phase, VmSpec
from plasmacloud.vmc.model.site_roles import JOURNAL, Role
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.storage.builtin.decisions.state import Adopt, OpenIncoming, StepDown
from plasmacloud.vmc.storage.builtin.server import site_sessions
from plasmacloud.vmc.storage.builtin.sites.journal import Journal
from plasmacloud.vmc.storage.builtin.sites.standby import Standby
from plasmacloud.vmc.storage.shared.disks.steps import Note, Open
from plasmacloud.vmc.storage.shared.disks.volume_changes import RemoveVolume
from plasmacloud.vmc.storage.shared.images import rounds
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused
from support.wait import wait_until_async

STOPPED = site_sessions._Records(
    VmSpec(name="web", uuid="u", image=""),
    replace(LINK, role=Role.DRAINING),
    Owner(uuid="u", generation=1, phase=Phase.STOPPED),
    Copies(vm="web", uuid="u", pool="default", epoch=1, server="a"),
)


def begin_round(before, after, *, is_closed=True):
    async def run(function, *_):
        return is_closed if function is site_sessions._is_closed else rounds.Round()

    with mock.patch.object(site_sessions, "_read_records", mock.AsyncMock(return_value=after)):
        return asyncio.run(site_sessions._Source(None, None, SimpleNamespace(run=run), "", before).call(rounds.Begin()))


@pytest.mark.parametrize("change", [{"server": "b"}, {"term": 2}, {"restored": "1:snapshot"}, {"volumes": {"new": 1}}])
def test_a_round_is_withheld_after_a_takeover_a_rollback_or_a_new_volume(change):
    with pytest.raises(ImageRefused, match="have changed"):
        begin_round(STOPPED, STOPPED._replace(copies=replace(STOPPED.copies, **change)))


def test_a_round_is_the_last_only_if_the_guest_was_fenced_before_it_began():
    assert begin_round(STOPPED, STOPPED).drained == LINK.term
    assert not begin_round(STOPPED, STOPPED, is_closed=False).drained
    assert not begin_round(STOPPED._replace(spec=replace(STOPPED.spec, rollback="1:snapshot")), STOPPED).drained
    assert not begin_round(STOPPED._replace(owner=replace(STOPPED.owner, host="h1")), STOPPED).drained


@pytest.mark.parametrize(
    "steps", [[StepDown(frozenset())], [Note(1), Open(1)], [OpenIncoming(1, 4096)], [Adopt(frozenset(), 1)]]
)
def test_a_new_role_or_a_guest_cuts_the_connection_of_a_standby(tmp_path, steps):
    async def main():
        async with DiskServer(tmp_path) as server:
            server.disk.replace_site_end("key", standby := Standby(server.files.group, threading.Lock()))
            await server.do(*steps)
            assert standby.closed

    open_disk(tmp_path, 4096).close()
    asyncio.run(main())


def test_a_journal_is_replayed_before_it_is_deleted(tmp_path):
    async def main():
        async with DiskServer(tmp_path / "b") as server:
            await server.do(RemoveVolume(JOURNAL))
            await wait_until_async(lambda: JOURNAL not in server.files.sizes)
            assert content(server.files.group) == content(source)

    source, target = open_disk(tmp_path / "a", 4096), open_disk(tmp_path / "b", 4096)
    with Connection(source, target) as connection:
        connection.round()
        write(source, "", 0, b"new")
        with mock.patch.object(Journal, "_apply", side_effect=ConnectionError), pytest.raises(ConnectionError):
            connection.round()
    target.close()
    asyncio.run(main())

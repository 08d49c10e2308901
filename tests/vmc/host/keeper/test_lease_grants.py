"""Guests keep running on the grants of their storage servers, and a grant delays the fence that would end it."""

import asyncio
import random
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import msgspec
import pytest

from plasmacloud.client import ClientError, KeyValue, mod_revision
from plasmacloud.sim.vms import grants
from plasmacloud.vmc.host.keeper.guest_process import Guest
from plasmacloud.vmc.host.keeper.lease_guard import FenceActions, GuardTimes, HeldLease, LeaseGuard
from plasmacloud.vmc.host.protocol import Start
from plasmacloud.vmc.model.grants import GRANT_S, GrantReply, GrantRequest, Instance, is_covered
from plasmacloud.vmc.model.records import COPIES, EXPORTS, OWNERS, Owner, Phase
from plasmacloud.vmc.model.storage_records import Copies, Export
from plasmacloud.vmc.storage.builtin.server.grant_server import GrantServer
from support.virtual_time import in_virtual_time


def test_the_old_guest_never_runs_after_the_fence_in_the_model() -> None:
    assert [seed for seed in range(500) if grants.walk(random.Random(seed), grants.Rules())[1]] == []


@pytest.mark.parametrize(
    ("granted", "covered"),
    [
        ({}, False),
        ({"a": "a"}, True),
        ({"a": "ab"}, False),
        ({"a": "ab", "b": "ab"}, True),
        ({"a": "abc", "b": "ab"}, False),
        ({"a": "a", "b": "abc"}, True),
    ],
)
def test_grants_suffice_when_every_listed_server_has_granted(granted: dict[str, str], covered: bool) -> None:
    assert is_covered(granted) is covered


def guard_on_grants() -> LeaseGuard:
    """Return a guard at time 3, whose lease has expired and whose guest has grants until time 7."""
    guard = LeaseGuard(GuardTimes.of(3))
    guard.check(0.0, HeldLease(1, 3.0))
    guard.set_running("web")
    guard.set_running("db")
    assert (guard.wants_grants(0.7), guard.wants_grants(0.8)) == (False, True)
    assert guard.check(2.25, HeldLease(1, 3.0), {"web": 7.0}) == FenceActions(pause=("db",))
    guard.set_stopped("db")
    assert guard.check(3.0, None, {"web": 7.0}) == FenceActions()
    return guard


def test_a_guest_is_paused_and_then_frozen_before_its_grants_expire() -> None:
    guard = guard_on_grants()
    assert guard.wake_at() == 5.75
    assert guard.check(5.75, None, {"web": 7.0}) == FenceActions(pause=("web",))
    assert guard.wake_at() < 7.0
    assert guard.check(guard.wake_at(), None, {"web": 7.0}) == FenceActions(freeze=("web",))


@pytest.mark.parametrize("confirmed", [True, False])
def test_a_new_lease_covers_a_guest_only_once_it_is_confirmed(confirmed: bool) -> None:
    guard = guard_on_grants()
    guard.check(5.0, HeldLease(2, 8.0), {"web": 7.0})
    assert (guard.may_run, guard.regained_s) == (True, 5.0)
    if confirmed:
        guard.confirm("web")
    assert guard.check(6.0, HeldLease(2, 9.0), {"web": 7.0}).pause == (() if confirmed else ("web",))


def test_the_deadlines_follow_the_ttl_of_the_lease() -> None:
    guard = LeaseGuard(GuardTimes.of(3))
    guard.check(0.0, HeldLease(1, 3.0, ttl_s=3))
    guard.check(1.0, HeldLease(2, 21.0, follows=1, ttl_s=20))
    assert (guard.epoch, guard.wake_at()) == (1, 16.0)


@pytest.mark.parametrize(
    ("for_lease", "migration", "resumes"),
    [(True, "", True), (False, "", False), (True, "active", False), (True, "completed", False), (True, "failed", True)],
)
def test_grants_end_only_a_pause_that_the_lease_caused(for_lease: bool, migration: str, resumes: bool) -> None:
    monitor = Mock()
    guest = Guest(Start(id=1, vm="a", uuid="u", generation=1, epoch=1, argv=()), Mock(), monitor, Mock())
    guest.should_run = True
    guest.pause(for_lease=for_lease)
    lines = [{"event": "RESUME"}, {"event": "STOP"}, {"return": {}, "id": "stop"}]
    lines += [{"event": "MIGRATION", "data": {"status": migration}}] if migration else []
    monitor.receive.return_value = [msgspec.json.encode(line) for line in lines]
    guest.hear(0.0)
    assert guest.waits_for_grants is resumes


class Store:
    """A client whose store answers or fails."""

    def __init__(self, *, up: bool) -> None:
        self.up = up

    async def get(self, *_: object, **__: object) -> None:
        if not self.up:
            raise ClientError("no leader")


def server_with(store: Store, marker: Path | None, **copies: object) -> GrantServer:
    records = {
        OWNERS + "web": Owner(uuid="u", generation=1, phase=Phase.RUNNING),
        COPIES + "web-u": Copies(vm="web", uuid="u", pool="p", epoch=1, server="a", replica="b", in_sync=True),
    }
    records[COPIES + "web-u"] = msgspec.structs.replace(records[COPIES + "web-u"], **copies)
    view = {key: KeyValue(key.encode(), msgspec.json.encode(each), 1, 1, 1, 0) for key, each in records.items()}
    server = GrantServer(cast(Any, store), "a", marker)
    server.follow(cast(Any, SimpleNamespace(current=view, revision=1)))
    return server


async def ask(server: GrantServer, generation: int = 1) -> dict[str, tuple[str, ...]]:
    reply = await server.answer(msgspec.json.encode(GrantRequest((Instance("web", "u", generation),))))
    return msgspec.json.decode(reply, type=GrantReply).granted


async def is_delayed(server: GrantServer, generation: int) -> bool:
    export = Export(uuid="u", generation=generation, name="export")
    write = asyncio.create_task(server.before_write(EXPORTS + "web", export, ()))
    await asyncio.sleep(0)
    return write.cancel()


def test_a_server_that_reaches_the_store_grants_nothing_and_fences_at_once(tmp_path: Path) -> None:
    async def main() -> None:
        server = server_with(Store(up=True), tmp_path / "grants")
        assert await ask(server) == {}
        assert not await is_delayed(server, 2)
        assert not await is_delayed(server_with(Store(up=True), tmp_path / "grants"), 2)

    asyncio.run(main())


def test_a_grant_delays_the_fence_even_after_a_restart(tmp_path: Path) -> None:
    async def main() -> None:
        server = server_with(Store(up=False), tmp_path / "grants")
        assert await ask(server, generation=2) == {}
        assert await ask(server) == {"web": ("a", "b")}
        assert (await is_delayed(server, 1), await is_delayed(server, 2)) == (False, True)
        assert await is_delayed(server_with(Store(up=True), tmp_path / "grants"), 2)

    asyncio.run(main())


def test_no_grant_is_given_that_the_next_process_would_not_know_of(tmp_path: Path) -> None:
    async def main() -> None:
        for marker in (None, tmp_path / "missing" / "grants"):
            assert await ask(server_with(Store(up=False), marker)) == {}
        assert b'"granted":{}' in await server_with(Store(up=False), tmp_path / "grants").answer(b"not JSON")

    asyncio.run(main())


@pytest.mark.parametrize("restart", ["none", "with its marker", "with a torn marker"])
@in_virtual_time
async def test_a_fence_outlasts_the_last_of_many_grants(tmp_path, restart):
    server = server_with(Store(up=False), tmp_path / "grants")
    for _ in range(30):
        await asyncio.sleep(3)
        assert await ask(server)
    expires_s = time.monotonic() + GRANT_S
    if restart == "with a torn marker":
        (tmp_path / "grants").write_text("")
    if restart != "none":
        server = server_with(Store(up=True), tmp_path / "grants")
    await server.before_write(EXPORTS + "web", Export(uuid="u", generation=2, name="export"), ())
    assert time.monotonic() > expires_s + GRANT_S / 1000, "the clocks of two machines may drift apart"


@in_virtual_time
async def test_a_new_replica_waits_for_earlier_grants_and_must_join_later_ones(tmp_path):
    server, key = server_with(Store(up=False), tmp_path / "grants"), COPIES + "web-u"
    assert await ask(server)
    grown = Copies(vm="web", uuid="u", pool="p", epoch=2, server="a", replica="b", in_sync=True, others=("c",))
    commit = asyncio.create_task(server.before_write(key, grown, [mod_revision(key) == 1]))
    await asyncio.sleep(GRANT_S)
    assert (await ask(server), commit.done()) == ({"web": ("a", "b", "c")}, False)
    await commit


@in_virtual_time
async def test_a_restarted_primary_requires_grants_from_every_replica_that_it_may_have_proposed(tmp_path):
    server = server_with(Store(up=False), tmp_path / "grants", newcomer="c", holders=("d",))
    assert await ask(server) == {"web": ("a", "b", "c", "d")}


@pytest.mark.parametrize("change", [{"deleted": True}, {"uuid": "other"}], ids=str)
@in_virtual_time
async def test_no_grant_is_given_for_a_deleted_or_foreign_disk(tmp_path, change):
    assert await ask(server_with(Store(up=False), tmp_path / "grants", **change)) == {}

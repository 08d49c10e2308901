"""`plasma cluster upgrade`: its waves on fifty machines, its interruptions, and the copies of the package."""

import asyncio
import functools
import signal
import sys
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from stories import Story, store

from plasmacloud import __version__
from plasmacloud.base.errors import PlasmaError
from plasmacloud.cluster import records
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.members import ListedMachine
from plasmacloud.operations.maintenance.machine import NotNow, Site
from plasmacloud.operations.maintenance.rollout.coordinator import Rollout, Stopped
from plasmacloud.operations.maintenance.rollout.logins import Logins, Staged
from plasmacloud.operations.maintenance.rollout.waves import Waves
from plasmacloud.vmc.model.records import COPIES
from support.memory_store import MemoryClient, asynchronous

NAMES = [f"h{number}" for number in range(1, 51)]


@functools.cache
def fifty_machines():
    """Return a snapshot with five store members, in which each machine shares a disk with the next."""
    story = Story(50, health=store(5, 5))
    story.run(**{f"vm{number}": 2 for number in range(50)})
    story.serve_disks(*NAMES)
    for number, (disk, copies) in enumerate(story.snapshot().disks.copies.items()):
        story.cluster.put(COPIES + disk, replace(copies, server=NAMES[number], replica=NAMES[number - 1]))
    return story.snapshot()


def site_of(name, client):
    cloud = SimpleNamespace(current=fifty_machines, age_s=0)
    site = Site(SimpleNamespace(name=name, run_dir=None), client, cloud, lambda _text: None)
    site.why_needed = lambda: ""
    return site


class Fleet:
    """Stands in for `Logins`, and records the waves."""

    def __init__(self):
        self.upgraded, self.waves, self.failing, self.unreachable, self.offline = [], [], "", "", ""
        self.failure_status = 1

    async def stage(self, machine):
        if machine.name == self.unreachable:
            raise PlasmaError("no login")
        return Staged("/releases/next", __version__, machine.name in self.upgraded)

    async def switch(self, machine, _staged, flags, _say):
        wave = {flag.removeprefix("--wave=") for flag in flags} or {machine.name}
        self.waves += [wave] * (wave not in self.waves)
        self.upgraded += [machine.name] * (machine.name != self.failing)
        return self.failure_status if machine.name == self.failing else 0

    async def run(self, **options):
        client = MemoryClient()
        for name in NAMES:
            record = records.MachineRecord(name=name, address="", key="", roles=())
            await client.put(records.MACHINES + name, records.encode(record))
            if name != self.offline:
                await client.put(
                    records.ALIVE + name, records.encode(records.MachineStatus(name=name, program="", url=""))
                )
        await Rollout(site_of("h9", client), self, (), parallel=None, within_s=0).run(**options)


@asynchronous
async def test_fifty_machines_take_few_waves_and_none_holds_both_replicas_or_two_votes():
    await (fleet := Fleet()).run()
    assert sorted(fleet.upgraded) == sorted(NAMES)
    assert (len(fleet.waves[0]), max(map(len, fleet.waves))) == (1, 12)
    assert len(fleet.waves) <= 8
    for wave in fleet.waves:
        assert len(wave & set(NAMES[:5])) <= 1
        assert not any({it.server, it.replica} <= wave for it in fifty_machines().disks.copies.values())


def test_a_wave_leaves_room_for_its_vms():
    story = Story(5, health=store(1, 1))
    story.run(a=20, b=20, c=20, d=20)
    busy = sorted({vm.owner.host for vm in story.snapshot().inventory.vms.values()} - {"h1"})
    assert "would not fit" in Waves(story.snapshot()).obstacle(set(busy[:2]))


@pytest.mark.parametrize(("failing", "status"), [("h1", 1), ("h30", -signal.SIGKILL)])
@asynchronous
async def test_a_failure_stops_the_upgrade_and_a_repetition_takes_each_remaining_machine_once(failing, status):
    fleet = Fleet()
    fleet.failing, fleet.failure_status = failing, status
    with pytest.raises(Stopped, match=f"on {failing},"):
        await fleet.run()
    assert failing in fleet.waves[-1]
    assert len(fleet.upgraded) < 49
    fleet.failing, fleet.offline = "", "h8"
    with pytest.raises(Stopped, match="left out: h8"):
        await fleet.run()
    fleet.offline = ""
    await fleet.run()
    assert sorted(fleet.upgraded) == sorted(NAMES)


@asynchronous
async def test_no_machine_is_taken_down_by_a_dry_run_or_before_all_have_the_release():
    await (fleet := Fleet()).run(dry_run=True)
    fleet.unreachable = "h50"
    with pytest.raises(NotNow, match="cannot prepare h50"):
        await fleet.run()
    assert fleet.waves == []


@asynchronous
async def test_a_wave_holds_the_maintenance_lock_only_as_a_whole_and_until_its_last_machine_ends(monkeypatch):
    site = site_of("h1", MemoryClient())
    turns = [site.shared_turn(["h1", "h2"]) for _ in range(2)]
    await asyncio.gather(*(turn.__aenter__() for turn in turns))
    for turn in turns:
        assert (await site.client.lock(records.MAINTENANCE).holder()).value == b"the upgrade of h1, h2"
        await turn.__aexit__(None, None, None)
    monkeypatch.setattr("plasmacloud.operations.maintenance.machine._GATHER_S", 0)
    with pytest.raises(NotNow):
        await site.shared_turn(["h1", "h2"]).__aenter__()
    async with site.turn("drill", 0):
        with pytest.raises(NotNow):
            await site.shared_turn(["h1"]).__aenter__()


@pytest.mark.parametrize(
    ("name", "address", "error"),
    [
        ("h2", "127.0.0.1", "wrong SHA-256"),
        ("it's $HOME", "127.0.0.1", r"reached h2 instead of it's \$HOME"),
        ("h2", "127.0.0.1", "another cluster"),
        ("h2", "-V", "not a valid address"),
    ],
)
@asynchronous
async def test_a_truncated_copy_another_machine_and_an_invalid_address_are_refused(tmp_path, name, address, error):
    (tmp_path / "server").mkdir()
    (config := tmp_path / "server.toml").write_text(f'name = "h2"\ndata-dir = "{tmp_path}"\npki = "{tmp_path}"')
    if error == "another cluster":
        (tmp_path / "h2.machines").write_text("0123 h1")
    (package := tmp_path / "a package.deb").write_bytes(bytes(100))
    truncating_login = ["sh", "-c", 'head -c 99 | PATH="$0/bin:$PATH" sh -c "$2"', sys.prefix]
    with pytest.raises(PlasmaError, match=error):
        await Logins(package, MachineConfig(name="h1"), config, truncating_login).stage(
            ListedMachine(name=name, address=address, state="", roles=())
        )
    assert list((tmp_path / "server").iterdir()) == []


@pytest.mark.parametrize(("user_id", "error"), [(0, "No such file"), (1000, "sudo: a password is required")])
@asynchronous
async def test_only_a_login_other_than_root_uses_sudo_and_its_refusal_is_explained(tmp_path, user_id, error):
    programs = {"id": f"echo {user_id}", "sudo": '[ "$1" = -n ] && echo "sudo: a password is required"; exit 1'}
    for name, script in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    login = ["sh", "-c", 'PATH="$0:$PATH" sh -c "$2"', f"{tmp_path}:{sys.prefix}/bin"]
    logins = Logins(tmp_path, MachineConfig(name="h1"), tmp_path / "root's server.toml", login)
    with pytest.raises(PlasmaError, match=error) as raised:
        await logins.stage(ListedMachine(name="h2", address="127.0.0.1", state="", roles=()))
    assert ("sudo" in (raised.value.hint or "")) == bool(user_id)

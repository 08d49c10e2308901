"""An upgrade or a drill takes a machine down only while the cluster can do without it."""

import os
from types import SimpleNamespace

import pytest
from stories import Story, store

from plasmacloud import __version__
from plasmacloud.cluster.records import REJECTED, RejectedRelease, encode
from plasmacloud.cluster.supervisor.machine_state import OWN_LOCK, MachineState, write_state
from plasmacloud.cluster.supervisor.releases import Release
from plasmacloud.cluster.supervisor.supervisor_locks import hold
from plasmacloud.control.cluster_level import advance
from plasmacloud.operations.maintenance import drill
from plasmacloud.operations.maintenance.machine import NotNow, Site
from plasmacloud.operations.maintenance.upgrade import Upgrade
from support.memory_store import MemoryClient, asynchronous


@pytest.fixture
def story():
    story = Story()
    story.run(db=4, erp=8, git=8)
    story.serve_disks("h1", "h2")
    return story


@pytest.fixture
def site(story, tmp_path, monkeypatch):
    monkeypatch.setattr("plasmacloud.operations.maintenance.machine.LAPSE_S", 0)
    monkeypatch.setattr(drill, "kill_roles", lambda _: pytest.fail("the machine was taken down"))
    write_state(tmp_path, MachineState(name="h1", supervisor=os.getpid()))
    cloud = SimpleNamespace(current=story.snapshot, age_s=0)
    with hold(tmp_path, OWN_LOCK):
        yield Site(SimpleNamespace(name="h1", run_dir=tmp_path), MemoryClient(), cloud, print)


def upgrade(site, *, back=False, wave=()):
    return Upgrade(
        site, Release("/releases/next"), __version__, within_s=0, steady_s=0, again=False, back=back, wave=wave
    )


@pytest.mark.parametrize("danger", ["stale replica", "silent member", "stale view", "no room"])
@asynchronous
async def test_a_machine_that_is_needed_stays_up(story, site, danger):
    await advance(site.client)
    await upgrade(site).check()
    vms = await drill.check_drill(site, 9)
    match danger:
        case "stale replica":
            story.serve_disks("h1", "h2", in_sync=False)
        case "silent member":
            story.health = store(4, 5)
        case "stale view":
            site.cloud.age_s = 3600
        case "no room":
            story.run(a=20, b=20, c=20)
    for back in [False] if danger == "no room" else [False, True]:
        with pytest.raises(NotNow, match="cannot be taken down"):
            await upgrade(site, back=back).run()
    with pytest.raises(NotNow, match="cannot run a drill"):
        await drill.run_drill(site, vms, 0, 0)


@asynchronous
async def test_a_drill_needs_its_turn_and_stops_only_the_confirmed_vms(site):
    async with site.turn("upgrade", 0):
        with pytest.raises(NotNow, match="in progress"):
            await drill.run_drill(site, site.guests(), 0, 0)
    with pytest.raises(NotNow, match="have changed"):
        await drill.run_drill(site, ["another"], 0, 0)
    with pytest.raises(NotNow, match="--max-vms"):
        await drill.check_drill(site, 0)


@asynchronous
async def test_a_machine_checks_its_wave_and_ignores_only_the_unfinished_trials_of_that_wave(site):
    await advance(site.client)
    with pytest.raises(NotNow, match="more than one of them is a store member"):
        await upgrade(site, wave=("h1", "h2")).check()
    for is_on_trial in (False, True):
        rejection = RejectedRelease(machine="h4", problem="a problem", is_on_trial=is_on_trial)
        await site.client.put(f"{REJECTED}next/h4", encode(rejection))
        with pytest.raises(NotNow, match="failed on h4"):
            await upgrade(site, wave=("h1", "h5" if is_on_trial else "h4")).check()
    await upgrade(site, wave=("h1", "h4")).check()

"""What `plasma lab accept` plans, what it refuses, and how it operates a power switch."""

import asyncio

import pytest
from msgspec.structs import replace
from stories import Story

from plasmacloud.acceptance.plan import Options, check_still_agreed, make_plan
from plasmacloud.acceptance.power_switch import powered_off
from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.cli.lab.accept import without_power_commands
from plasmacloud.cluster.members import ListedMachine
from plasmacloud.cluster.records import MachineStatus
from plasmacloud.lab.targets.cluster.acceptance.observations import Step
from plasmacloud.operations.maintenance.machine import NotNow
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.storage_records import DiskServer
from support.cli import invoke
from support.wait import wait_until_async

STATUS = MachineStatus(name="", program="", url="")
MEMBERS = [
    ListedMachine(name=f"h{n}", address=f"192.0.2.{n}", state="ready", roles=("identity",), status=STATUS)
    for n in (1, 2, 3)
]
FAULTS = (Step.KILL, Step.FREEZE, Step.PARTITION)


def plan_for(story, members=MEMBERS, **options):
    return make_plan(Options(**options), "h1", members, story.snapshot(), "accept-earlier")


def test_each_machine_gets_the_steps_that_are_possible_on_it():
    plan = plan_for(Story(hosts=2), pull_plug=True)
    assert plan.steps == {
        "h1": (Step.MIGRATION, Step.SPEED, *FAULTS),
        "h2": (Step.MIGRATION, Step.SPEED, *FAULTS, Step.POWER_CUT),
        "h3": (Step.SPEED, *FAULTS, Step.POWER_CUT),
    }
    assert plan.for_lab().trials == 13
    assert "Not tested: the power cut of h1" in plan.describe()[-1]


def test_the_plan_names_what_it_leaves_out():
    assert "power cuts" in plan_for(Story()).untested[0]
    plan = plan_for(Story(), machines=("h2",), only=FAULTS)
    assert (plan.steps, plan.tests_backup) == ({"h2": FAULTS}, False)
    assert plan.untested == ["migration, speed, power-cut, backup, h1, h3"]


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"machines": ("192.0.2.9",)}, "not a member"),
        ({"pool": "other"}, "no pool"),
        ({"machines": ("h1",), "only": (Step.POWER_CUT,), "pull_plug": True}, "nothing to test"),
        ({"members": MEMBERS[:2]}, "needs three machines"),
        ({"members": [*MEMBERS[:2], replace(MEMBERS[2], status=None)], "machines": ("h2",)}, "h3 is offline"),
    ],
)
def test_an_impossible_test_is_refused(options, reason):
    with pytest.raises(NotNow, match=reason):
        plan_for(Story(), **options)


def test_machines_with_another_vm_or_its_replica_need_permission():
    story = Story()
    story.run(payroll=1)
    host = story.snapshot().inventory.vms["payroll"].owner.host
    holder, empty = (member for member in MEMBERS if member.name != host)
    story.serve_disks("s1", "s2", in_sync=False)
    server = DiskServer(name="s2", pool="default", address=f"{holder.address}:10809")
    story.cluster.put(f"{records.SERVERS}default/s2", server)
    for name in (host, holder.name):
        with pytest.raises(NotNow, match=f"{name} has payroll"):
            plan_for(story, machines=(name,))
    assert not plan_for(story, machines=(empty.name,)).other_vms
    assert sum("payroll" in line for line in plan_for(story, allow_other_vms=True).describe()) == 2


def test_a_vm_that_appears_after_the_confirmation_stops_the_test():
    story = Story()
    story.run(**{"guest@accept-earlier": 1})
    plan = plan_for(story, allow_other_vms=True)
    assert not plan.other_vms
    story.run(payroll=1)
    now = story.snapshot()
    with pytest.raises(NotNow, match="has received payroll"):
        check_still_agreed(plan, now.inventory.vms["payroll"].owner.host, now, "accept-earlier")


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        (["--power-off", "true {machine}"], "both --power-off and --power-on"),
        (["--power-off", "true", "--power-on", "true"], "must contain {machine}"),
        (["--only", "power-cut"], "needs --pull-plug"),
        (["--hold", "1h"], "--hold must be"),
    ],
)
def test_contradictory_options_are_refused(tmp_path, options, reason):
    result = invoke("lab", "accept", "--config", tmp_path / "missing.toml", *options)
    assert (result.exit_code, reason in result.output) == (ExitCode.USAGE, True), result.output


def test_the_evidence_lacks_the_power_commands():
    words = ["accept", "--power-off", "pdu -P secret", "--power-on=pdu -P secret", "--yes"]
    assert without_power_commands(words) == ["accept", "--power-off", "…", "--power-on=…", "--yes"]


@pytest.mark.parametrize("limit_s", [0.01, 600], ids=["deadline", "end-of-input"])
def test_the_power_returns_at_the_deadline_or_when_the_test_lets_go(limit_s):
    async def switch():
        async with powered_off("h 2", "echo off {machine}", "echo on {machine}", limit_s, shown.append) as has_ended:
            if limit_s < 1:
                await wait_until_async(has_ended)

    shown = []
    asyncio.run(switch())
    assert shown == ["off h 2\non h 2"]


def test_a_failed_power_off_command_is_reported_and_undone():
    async def switch():
        async with powered_off("h2", "false", "echo on", 600, shown.append) as has_ended:
            await wait_until_async(has_ended)

    shown = []
    with pytest.raises(PlasmaError, match="--power-off failed"):
        asyncio.run(switch())
    assert shown == ["on", "==> Check that h2 is switched on."]

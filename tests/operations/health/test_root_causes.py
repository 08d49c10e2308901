"""The status names the faulty machine and the kind of fault, blames no healthy machine, and infers no work."""

import asyncio
import contextlib
import json
import re
from unittest.mock import AsyncMock, Mock

import click
import msgspec
import pytest
from msgspec.structs import replace
from stories import Story, store

from plasmacloud.base.files.free_space import Fullness
from plasmacloud.cli.common.cloud.interface import Cloud
from plasmacloud.cli.status.commands import _watch
from plasmacloud.cli.status.screen import mark_causes, screen
from plasmacloud.cluster.checks.self_report import NOT_RUNNING, SelfReport
from plasmacloud.cluster.checks.survey import Contact, Survey, SurveyedMachine
from plasmacloud.cluster.links.model import Fault, LinkFault, LinkReport, Network
from plasmacloud.cluster.records import ALIVE, MachineStatus
from plasmacloud.console.web.layout import document
from plasmacloud.console.web.navigation import SECTIONS
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.console.web.pages import draw
from plasmacloud.control.conditions import Condition, Effect, encode_report, report_key
from plasmacloud.operations.api.status import cluster_report, project_report
from plasmacloud.operations.health.advice import Advice
from plasmacloud.operations.health.diagnosis import diagnose, needs_survey, without_store
from plasmacloud.operations.health.verdict import Level, judge_vms
from plasmacloud.vmc.model.drives import FileSystemUsage
from plasmacloud.vmc.model.records import COPIES, SERVERS
from plasmacloud.vmc.model.storage_records import DiskServer, ResyncProgress

NOW_S = 1_800_000_000.0
CARRIER = Condition(kind="carrier", message="has lost its network link: there is no carrier on eno1")
CERTIFICATE = Condition(kind="certificate", message="has a certificate that is not valid yet")
FULL = Condition(kind="space", subject="/", message="has a full drive")
ROLE = Condition(kind="role", subject="store", message="has a problem with its store role")


def reports(name, *conditions, offset_s=0.0, **faults):
    links = LinkReport(tuple(LinkFault(peer, Network.CLUSTER, fault) for peer, fault in faults.items()))
    report = SelfReport(conditions=conditions, links=links, guests={"running": 1})
    return SurveyedMachine(name=name, contact=Contact.ANSWERS, clock_offset_s=offset_s, report=report)


def other(name, contact=Contact.SILENT, offset_s=None):
    return SurveyedMachine(name=name, contact=contact, clock_offset_s=offset_s)


def running():
    story = Story()
    story.run(a=1, b=1, c=1)
    story.serve_disks("s1", "s2")
    return story


def ask_h1(votes, *machines):
    """Diagnose on h1, which reaches this many store members. With two, the cluster has lost h3."""
    story = running()
    if votes == 2:
        story.cluster.lose("h3")
        story.cluster.settle(after_s=1)
    story.health = store(votes)
    return diagnose(story.look() if votes else without_store(0), Survey("h1", machines, NOW_S))


SILENT = {"h2": Fault.SILENT, "h3": Fault.SILENT}
CASES = {
    "own cable": (1, [reports("h1", CARRIER, **SILENT), other("h2"), other("h3")], ["h1 link"]),
    "own firewall": (1, [reports("h1", **SILENT), other("h2"), other("h3")], ["h1 isolated"]),
    "own MTU": (1, [reports("h1", h2=Fault.MTU, h3=Fault.MTU), other("h2"), other("h3")], ["h1 mtu"]),
    "own clock": (
        0,
        [reports("h1", CERTIFICATE, ROLE), other("h2", Contact.ANSWERS, 1e9), other("h3", Contact.ANSWERS, 1e9)],
        ["h1 clock"],
    ),
    "own clock in the future": (
        0,
        [reports("h1", CERTIFICATE), other("h2", Contact.EXPIRED, -1e9), other("h3", Contact.EXPIRED, -1e9)],
        ["h1 clock"],
    ),
    "own server": (2, [reports("h1", NOT_RUNNING), reports("h2"), other("h3")], ["h1 role", "h3 unreachable"]),
    "peer off": (2, [reports("h1", h3=Fault.SILENT), reports("h2", h3=Fault.SILENT), other("h3")], ["h3 unreachable"]),
    "peer just off": (2, [reports("h1"), reports("h2"), other("h3")], ["h3 unreachable"]),
    "peer's MTU": (2, [reports("h1", h3=Fault.MTU), reports("h2", h3=Fault.MTU), other("h3")], ["h3 mtu"]),
    "peer's clock": (2, [reports("h1"), reports("h2"), other("h3", Contact.ANSWERS, -NOW_S)], ["h3 clock"]),
    "peer's certificate": (2, [reports("h1"), reports("h2"), other("h3", Contact.EXPIRED, 0)], ["h3 certificate"]),
    "peer's server": (2, [reports("h1"), reports("h2"), other("h3", Contact.REFUSES)], ["h3 role"]),
    "peer's drive": (2, [reports("h1"), reports("h2"), reports("h3", ROLE, FULL)], ["h3 space"]),
    "unsuspected peer": (2, [reports("h1"), other("h2", Contact.REFUSES), other("h3")], ["h3 unreachable"]),
    "two peers": (1, [reports("h1"), reports("h2", ROLE), other("h3")], ["h2 role", "h3 unreachable"]),
}


@pytest.mark.parametrize("case", CASES)
def test_the_cause_leads_and_no_advice_destroys_anything(case):
    votes, machines, expected = CASES[case]
    now = ask_h1(votes, *machines)
    assert [f"{it.machine} {it.kind}" for it in cluster_report(now).causes] == expected
    assert click.unstyle(screen(now)[0])[2:].startswith(f"{now.causes[0].machine} {now.causes[0].says[:30]}")
    assert not re.search("replace|remove|leave|confirm-dead", " ".join(screen(now)))


@pytest.mark.parametrize(("offset_s", "says"), [(3600, "h1 or h2"), (-3600, "h2 or h1")])
def test_two_clocks_cannot_show_which_one_is_wrong(offset_s, says):
    now = ask_h1(2, reports("h1"), reports("h2", offset_s=offset_s), other("h3"))
    (clock,) = (it for it in now.causes if it.kind == "clock")
    assert f"{clock.machine} {clock.says}".startswith(f"{says} has a wrong clock")


def test_the_cause_of_an_outage_is_marked_like_its_effects_only_in_the_text():
    now = ask_h1(0, *CASES["own clock"][1])
    assert click.unstyle(screen(now)[0]).startswith("✕ h1 has a wrong clock")
    assert not cluster_report(now).advice[0].down

    slow, mtu, lost = (Advice(subject=it[:2], says=it[3:], command="") for it in ("h1 is slow", "h2 MTU", "h2 is lost"))
    assert [it.down for it in mark_causes([slow, mtu, replace(lost, down=True)])] == [False, True, True]
    assert mark_causes([slow, mtu]) == [slow, mtu]


def test_an_unplugged_machine_counts_its_own_guests_and_calls_the_rest_unknown():
    now = ask_h1(1, *CASES["own cable"][1])
    report = cluster_report(now)
    assert (report.vms_up, report.vms_unknown, report.vms_wanted, report.may_die) == (1, 2, 3, False)
    assert [it.subject for it in report.advice] == ["h1"]
    assert report.sentence.startswith("h1 is cut off from the store")
    assert {"  VMs up: at least 1 of 3", "? h2: no answer; guests: unknown"} <= set(screen(now))


def test_a_running_watch_names_its_own_cable_when_the_quorum_is_lost(capsys):
    story = running()
    story.health = store(1)
    follower = Mock(current=story.snapshot, changed=AsyncMock(side_effect=EOFError))
    cloud = AsyncMock(follow_health=lambda: contextlib.nullcontext(follower))
    cloud._api.get.return_value = Survey("h1", CASES["own cable"][1], NOW_S)
    cloud.ask_machines = lambda now: Cloud.ask_machines(cloud, now)
    with pytest.raises(EOFError):
        asyncio.run(_watch(cloud, "json"))
    assert [(it["subject"], "no carrier" in it["says"]) for it in json.loads(capsys.readouterr().out)["advice"]] == [
        ("h1", True)
    ]


def test_the_console_shows_the_cause_and_the_machines_instead_of_outdated_hosts():
    story = running()
    for now in (ask_h1(votes, *CASES["own cable"][1]) for votes in (0, 1)):
        scene = PageContext(snapshot=story.snapshot(), overview=now)
        pages = {path: document(draw(path, scene), scene) for path in ("/", "/hosts", "/vms", "/incidents")}
        assert all(text in pages["/"] for text in ("no carrier on eno1", "no answer; guests: unknown"))
        assert "must not die" not in pages["/"]
        for path in (it.path for it in SECTIONS if it.path != "/"):
            assert "shows the state from before the outage" in document(draw(path, scene), scene), path
    scene = PageContext(snapshot=story.snapshot(), overview=story.look())
    assert "before the outage" not in document(draw("/vms", scene), scene)


def test_a_peer_that_others_reach_is_not_called_unreachable():
    story = running()
    story.health = store(2)
    story.cluster.put(ALIVE + "h3", MachineStatus(name="h3", program="", url=""))
    now = diagnose(story.look(), Survey("h1", (reports("h1", h3=Fault.SILENT), reports("h2"), other("h3"))))
    assert [(it.kind, it.says.partition(":")[0]) for it in now.causes] == [("link", "cannot reach h3, although h2 can")]


def test_a_machine_is_not_called_cut_off_if_the_others_have_faults_too():
    now = ask_h1(0, reports("h1", ROLE), reports("h2", ROLE), reports("h3", ROLE))
    assert (now.verdict.headline, len(now.causes)) == ("No store member answers", 3)


def test_a_cause_hides_its_symptoms_but_no_independent_fault():
    now = ask_h1(1, reports("h1", ROLE, FULL, CARRIER), other("h2"), other("h3"))
    assert [it.says.partition(".")[0] for it in now.advice] == [CARRIER.message, FULL.message]


def test_outdated_records_claim_nothing_and_a_healthy_cluster_is_not_surveyed():
    story = running()
    assert not needs_survey(story.look())
    story.health = store(1)
    now = story.look()
    assert (now.verdict.count, now.verdict.figures, now.causes, needs_survey(now)) == ("unknown", (), (), True)


def test_the_members_of_a_project_are_not_told_that_their_vms_run_before_they_have_restarted():
    story = running()
    for host in ("h1", "h2", "h3"):
        story.cluster.boot(host, memory_mib=30 << 10)
    now, protections = story.snapshot(), story.look().protections
    report = project_report(now.inventory, protections, 0)
    assert (report.level, report.may_die, report.vms_up) == (Level.FAIL, False, 0)
    assert judge_vms(now, now.inventory.vms.values(), protections).headline == "a, b and c are down"


def test_a_drive_that_refuses_writes_is_a_cause_although_its_machine_calls_it_only_nearly_full():
    story, note = running(), replace(FULL, message="has a nearly full drive", effect=Effect.NOTE)
    story.cluster.put(report_key("h1", "machine"), msgspec.Raw(encode_report([note])))
    usage = FileSystemUsage(
        mount="/", level=Fullness.FULL, free_bytes=1, total_bytes=9, margins=dict.fromkeys(Fullness, 0)
    )
    server = DiskServer(name="s1", pool="default", address="", host="h1", file_systems=(usage,))
    story.cluster.put(f"{SERVERS}default/s1", server)
    assert [(it.machine, it.kind) for it in story.look().causes] == [("h1", "space")]


def change_disks(story, **changes):
    for copies in story.snapshot().disks.copies.values():
        story.cluster.put(COPIES + copies.disk, replace(copies, **changes))


def test_a_roll_call_names_the_one_command_for_all_waiting_vms():
    story = running()
    change_disks(story, awaited=("gone", "s2"))
    (cause,) = story.look().causes
    assert (cause.machine, cause.kind, cause.command) == ("gone", "roll-call", "plasma pool end-roll-call gone")
    assert "a, b and c must wait. Start it" in cause.says


@pytest.mark.parametrize(
    ("progress", "error", "expected"),
    [
        (None, "", "no resync reports progress yet"),
        (None, "Input/output error", "the last resync failed (Input/output error)"),
        (ResyncProgress(to="s2", done_bytes=1, total_bytes=4), "", "syncing a replica to s2 (25% of 4 B)"),
        (ResyncProgress(to="s2", stalled=True), "", "syncing a replica to s2 (no progress for over a minute)"),
    ],
)
def test_a_resync_is_described_only_as_its_primary_reports_it(progress, error, expected):
    story = running()
    change_disks(story, in_sync=False)
    disks = story.snapshot().disks.copies
    server = DiskServer(name="s1", pool="default", address="", resync_errors=dict.fromkeys(disks, error))
    story.cluster.put(
        f"{SERVERS}default/s1", replace(server, resyncs=dict.fromkeys(disks if progress else (), progress))
    )
    assert story.look().advice[0].says.endswith(f": {expected}")

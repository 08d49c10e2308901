"""Lost quorums, power cuts and paused guests become incidents, with durations that no wrong clock changes."""

import msgspec
import pytest
from stories import Story

from plasmacloud.cli.status.screen import screen
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.console.web.pages import draw
from plasmacloud.operations.api.status import cluster_report
from plasmacloud.operations.health.outages import describe_outage, find_outages
from plasmacloud.operations.notifications.rules import LASTS_S, NotificationRules
from plasmacloud.vmc.model.interruptions import INTERRUPTIONS, Interruption, InterruptionLog
from plasmacloud.vmc.model.records import GapKind

STORE, CRASH, STOP = GapKind


def entry(kind, seconds, after=10, revision=110, first=0, guests=0, ended_s=0):
    return Interruption(
        kind=kind,
        took_ns=None if seconds is None else seconds * 10**9,
        ended_ns=ended_s * 10**9 + revision,
        guests=guests,
        after_revision=after,
        revision=revision,
        first_revision=first,
    )


def described(*hosts):
    logs = {f"h{number}": InterruptionLog(0, tuple(entries)) for number, entries in enumerate(hosts, 1)}
    return [describe_outage(outage) for outage in find_outages(logs)]


def test_a_switch_reboot_is_one_incident_and_a_late_port_lengthens_only_the_pause():
    assert described(
        [entry(STORE, 31, first=100), entry(None, 30, revision=120, guests=2)],
        [entry(STORE, 32)],
        [entry(STORE, 65, revision=200), entry(None, 64, revision=210, guests=1)],
    ) == ["The cluster lost its quorum for 31s, which paused 3 of the guests for up to 1m04s"]


@pytest.mark.parametrize("wrong_s", [None, 1, 3600, 57 * 365 * 86_400])
def test_one_wrong_clock_changes_neither_the_length_nor_the_time_of_a_power_cut(wrong_s):
    wrong, right = entry(CRASH, wrong_s, first=100, ended_s=wrong_s or 0), entry(CRASH, 600, ended_s=900)
    logs = {"h1": InterruptionLog(0, (wrong,)), "h2": InterruptionLog(0, (right,)), "h3": InterruptionLog(0, (right,))}
    (outage,) = find_outages(logs)
    assert (describe_outage(outage), outage.ended_ns) == ("All hosts lost power or crashed for 10m00s", right.ended_ns)


def test_the_kind_of_an_outage_follows_from_all_hosts():
    assert described([entry(CRASH, 50, first=100)], [entry(STORE, 48)]) == ["The cluster lost its quorum for 48s"]
    assert described([entry(STOP, 50, first=100)], [entry(STOP, 58)]) == ["All hosts were shut down for 50s"]
    assert described([entry(CRASH, None, first=100)]) == ["All hosts lost power or crashed for an unknown time"]


def test_the_gap_of_one_host_is_no_outage_of_the_cluster():
    assert described([entry(CRASH, 50)], [entry(STORE, 9), entry(None, 8, guests=1)]) == [
        "1 guest was paused on h2 for 8s"
    ]


def test_a_host_that_missed_two_outages_does_not_merge_them():
    both = [entry(STORE, 10, first=100), entry(STORE, 20, after=100, revision=310, first=300)]
    assert described(both, [entry(CRASH, 900, revision=400)]) == [
        "The cluster lost its quorum for 20s",
        "The cluster lost its quorum for 10s",
    ]


@pytest.mark.parametrize("rounds", [30, 300])
def test_the_history_of_fifty_hosts_is_bounded_and_pauses_displace_no_power_cut(rounds):
    log = InterruptionLog().with_entry(entry(CRASH, 60, first=100))
    for revision in range(200, 200 + rounds):
        log = log.with_entry(entry(None, 5, after=100, revision=revision, guests=40))
    outages = find_outages({f"h{number}": log for number in range(50)})
    assert [outage.kind for outage in outages] == ["pause"] * 20 + ["power"]
    assert len(msgspec.json.encode(log)) < 2000


def test_an_outage_reaches_the_command_line_the_console_and_one_notification():
    story, text = Story(), "The cluster lost its quorum for 31s"
    story.run(db=4)
    story.serve_disks("s1", "s2")

    def record(host, *entries):
        story.cluster.store.put(INTERRUPTIONS + host, msgspec.json.encode(InterruptionLog(0, entries)))

    def notices(rules, *times_s):
        return [notice.text for at_s in times_s for notice in rules.look(story.look(), (), at_s)]

    record("h3", entry(None, 7, after=1, revision=5, guests=1))
    rules = NotificationRules(None, 0)
    assert notices(rules, 0, 2 * LASTS_S) == [], "a first notifier does not report the past"
    record("h1", entry(CRASH, 35, first=100))
    assert notices(rules, 100) == []
    record("h2", entry(STORE, 31))
    assert notices(rules, 100 + LASTS_S, 200) == [text]
    assert notices(NotificationRules(rules.told, 0), 300, 400) == []

    now = story.look()
    assert now.verdict.may_die
    assert text in " ".join(screen(now))
    assert [outage.kind for outage in cluster_report(now).outages] == ["quorum", "pause"]
    scene = PageContext(snapshot=story.snapshot(), overview=now, events=())
    for path in ("/", "/incidents"):
        page = str(draw(path, scene).top) + str(draw(path, scene).columns)
        assert "The cluster lost its quorum" in page
        assert "31s" in page

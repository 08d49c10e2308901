"""A lasting problem is notified once and again when it is resolved, and so is each host loss."""

import msgspec
from stories import Story, store

from plasmacloud.operations.health.advice import Advice
from plasmacloud.operations.notifications.rules import AWAY_S, LASTS_S, Notice, NotificationRules

FULL = Advice(subject="s1", says="has only 1.0 GiB left", command="plasma pool list")


def calm() -> Story:
    story = Story()
    story.run(db1=4, erp=8, git=8)
    story.serve_disks("s1", "s2")
    return story


class Notifier:
    """The notification rules, with the notifications that they have produced so far."""

    def __init__(self, story: Story) -> None:
        self.story = story
        self.teller = NotificationRules(None, int(story.cluster.now_s * 1e9))
        self.heard: list[Notice] = []

    def wait(self, seconds: float, *troubles: Advice) -> list[str]:
        """Evaluate the rules four times per simulated second, and return the new notifications."""
        before = len(self.heard)
        for _ in range(int(seconds * 4) + 1):
            self.heard += self.teller.look(self.story.look(), troubles, self.story.cluster.now_s)
            self.story.pass_time(0.25)
        return [f"{notice.kind}: {notice.text}" for notice in self.heard[before:]]


def test_a_brief_problem_sends_no_notification() -> None:
    room = Notifier(calm())
    assert room.wait(1) == []
    assert room.wait(LASTS_S - 1, FULL) == []
    assert room.wait(2 * AWAY_S) == []


def test_a_lasting_problem_is_notified_once_and_again_when_resolved() -> None:
    room = Notifier(calm())
    assert room.wait(3 * LASTS_S, FULL) == ["warning: s1 has only 1.0 GiB left"]
    changed = msgspec.structs.replace(FULL, says="has only 0.9 GiB left")
    assert room.wait(AWAY_S - 1) == []
    assert room.wait(1, changed) == []
    assert room.wait(AWAY_S + 1) == ["over: Resolved: s1 has only 1.0 GiB left"]


def test_a_new_notifier_does_not_repeat_a_notification() -> None:
    room = Notifier(calm())
    room.wait(2 * LASTS_S, FULL)
    room.teller = NotificationRules(
        msgspec.json.decode(msgspec.json.encode(room.teller.told), type=type(room.teller.told)), 0
    )
    assert room.wait(2 * LASTS_S, FULL) == []


def test_a_host_loss_and_the_result_of_its_failover_are_notified() -> None:
    story = calm()
    room = Notifier(story)
    room.wait(1)
    host = story.snapshot().inventory.vms["db1"].owner.host
    story.cluster.lose(host)
    story.cluster.settle()
    assert room.wait(1) == [], "it may come back at once"
    story.cluster.settle()
    (told,) = room.wait(1)
    assert told.startswith(f"over: {host} died: 1 VM ran elsewhere after ")
    assert room.wait(1) == []


def test_a_change_of_store_leader_is_notified() -> None:
    story = calm()
    room = Notifier(story)
    assert room.wait(1) == []
    story.health = store(leader="h2")
    assert room.wait(1) == ["news: h2 replaced h1 as store leader"]

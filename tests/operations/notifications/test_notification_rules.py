"""Who does not look hears of what lasts, once, and that it is over; and of each lost host."""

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


class Room:
    """A teller, and what it has said so far."""

    def __init__(self, story: Story) -> None:
        self.story = story
        self.teller = NotificationRules(None, int(story.cluster.now_s * 1e9))
        self.heard: list[Notice] = []

    def wait(self, seconds: float, *troubles: Advice) -> list[str]:
        """Look four times a second; returns what is new."""
        before = len(self.heard)
        for _ in range(int(seconds * 4) + 1):
            self.heard += self.teller.look(self.story.look(), troubles, self.story.cluster.now_s)
            self.story.pass_time(0.25)
        return [f"{notice.kind}: {notice.text}" for notice in self.heard[before:]]


def test_what_passes_is_told_to_nobody() -> None:
    room = Room(calm())
    assert room.wait(1) == []
    assert room.wait(LASTS_S - 1, FULL) == []
    assert room.wait(2 * AWAY_S) == []


def test_what_lasts_is_told_once_and_that_it_is_over() -> None:
    room = Room(calm())
    assert room.wait(3 * LASTS_S, FULL) == ["warning: s1 has only 1.0 GiB left"]
    changed = msgspec.structs.replace(FULL, says="has only 0.9 GiB left")
    assert room.wait(AWAY_S - 1) == []
    assert room.wait(1, changed) == []
    assert room.wait(AWAY_S + 1) == ["over: Resolved: s1 has only 1.0 GiB left"]


def test_the_next_one_to_tell_does_not_repeat_it() -> None:
    room = Room(calm())
    room.wait(2 * LASTS_S, FULL)
    room.teller = NotificationRules(
        msgspec.json.decode(msgspec.json.encode(room.teller.told), type=type(room.teller.told)), 0
    )
    assert room.wait(2 * LASTS_S, FULL) == []


def test_a_lost_host_is_told_at_once_and_how_it_went() -> None:
    story = calm()
    room = Room(story)
    room.wait(1)
    host = story.snapshot().inventory.vms["db1"].owner.host
    story.cluster.lose(host)
    story.cluster.settle()
    assert room.wait(1) == [], "it may come back at once"
    story.cluster.settle()
    (told,) = room.wait(1)
    assert told.startswith(f"over: {host} died: 1 VM ran elsewhere after ")
    assert room.wait(1) == []


def test_another_leader_is_news() -> None:
    story = calm()
    room = Room(story)
    assert room.wait(1) == []
    story.health = store(leader="h2")
    assert room.wait(1) == ["news: h2 replaced h1 as store leader"]

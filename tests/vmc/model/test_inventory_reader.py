"""An inventory that was updated step by step equals one that was read at once."""

import random

import msgspec
from stories import Story

from plasmacloud.vmc.model.inventory import InventoryReader


def test_any_sequence_of_changes_gives_the_inventory_of_a_new_reader() -> None:
    story, chance = Story(), random.Random(1)
    story.run(a=1, b=2, c=3)
    story.serve_disks("s1", "s2")
    complete = dict(story.cluster.store.view)
    view, comparing, told = {}, InventoryReader(), InventoryReader()
    earlier = expected = told.read(view)
    for _ in range(300):
        changed = chance.sample(sorted(complete), 2)
        for key in changed:
            view.pop(key, None)
            if chance.random() < 0.8:  # The revision stays, as it can after a restore of the store.
                view[key] = (
                    complete[key] if chance.random() < 0.8 else msgspec.structs.replace(complete[key], value=b"?")
                )
        updated = told.update(view, changed)
        assert earlier == expected
        earlier, expected = updated, InventoryReader().read(view)
        assert updated == comparing.read(view) == expected
        assert list(updated.vms) == sorted(expected.vms)

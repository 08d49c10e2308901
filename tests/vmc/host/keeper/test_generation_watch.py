"""The keeper kills a guest only if the store proves that its VM has begun a later generation."""

import asyncio
import contextlib
from types import SimpleNamespace
from unittest import mock

import pytest

from plasmacloud.vmc.host.keeper import generation_watch
from plasmacloud.vmc.model.grants import Instance
from plasmacloud.vmc.model.records import OWNERS, Owner, Phase, encode_record


def owner(generation, uuid="u"):
    return SimpleNamespace(value=encode_record(Owner(uuid=uuid, generation=generation, phase=Phase.RUNNING)))


@pytest.mark.parametrize(
    ("stored", "is_superseded"),
    [
        (owner(3), True),
        (owner(2), False),
        (owner(1), False),
        (owner(3, "other"), False),
        (None, False),
        (SimpleNamespace(value=b"{"), False),
    ],
)
def test_a_later_generation_in_the_mirror_counts_only_if_a_read_confirms_it(monkeypatch, stored, is_superseded):
    monkeypatch.setattr(generation_watch, "_PAUSE_S", 0)
    mirror = mock.Mock(current={OWNERS + "web": owner(3)}, changed=mock.AsyncMock(side_effect=EOFError))
    client = mock.AsyncMock(mirror=lambda _: contextlib.nullcontext(mirror))
    client.get.return_value.first = stored
    watch = generation_watch.GenerationWatch()
    watch.guests = (Instance("web", "u", 2),)
    with pytest.raises(EOFError):
        asyncio.run(watch._follow(client))
    assert bool(watch.superseded) == is_superseded

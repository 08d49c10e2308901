"""A VM request whose change has been stored is never reported as not executed."""

import asyncio
import contextlib
from unittest.mock import AsyncMock, MagicMock

import pytest

from plasmacloud.client.errors import OutcomeUnknown, Unavailable
from plasmacloud.vmc.api import vm_actions
from plasmacloud.vmc.api.waits import Waits


@pytest.mark.parametrize("wait", ["", "10s"])
@pytest.mark.parametrize(
    ("write_error", "changes", "reported"),
    [(None, True, OutcomeUnknown), (Unavailable("no quorum"), True, Unavailable), (None, False, Unavailable)],
    ids=["after the write", "before the write", "during a read"],
)
def test_a_store_failure_says_whether_anything_was_changed(monkeypatch, wait, write_error, changes, reported):
    monkeypatch.setattr(vm_actions, "read_protections", AsyncMock(side_effect=Unavailable("no quorum")))
    monkeypatch.setattr(vm_actions, "follow_inventory", lambda _: contextlib.nullcontext(MagicMock()))
    actions, order = vm_actions.VmActions(MagicMock(), Waits()), AsyncMock(side_effect=write_error)
    with pytest.raises(reported):
        asyncio.run(actions.carry_out("web", order, wait, lambda vm, spec: True, changes=changes))

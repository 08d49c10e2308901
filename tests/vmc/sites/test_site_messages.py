"""What an operator reads while the roles of a replicated VM change, and during a rehearsal."""

import asyncio
from unittest.mock import AsyncMock, MagicMock

import pytest

from plasmacloud.cli.site.rehearsal_rig import RehearsalRig
from plasmacloud.lab.targets.sites.vm_suites import SiteRehearsal
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.site_roles import Role, SiteLink
from plasmacloud.vmc.service.vms.errors import NotPrimary, check_writable
from plasmacloud.vmc.sites.records import Replicated
from plasmacloud.vmc.sites.rehearsal import RehearsalCopy


def standby():
    return Replicated(kind="vm", name="db", role="standby")


def test_the_refusal_to_start_a_fenced_vm_does_not_suggest_promoting_its_old_data():
    with pytest.raises(NotPrimary) as refusal:
        check_writable(VmSpec(name="db", uuid="u", image="", site=SiteLink(role=Role.FENCED)))
    assert "plasma site status" in refusal.value.hint
    assert "promote" not in refusal.value.hint


def test_a_rehearsal_shows_which_copy_it_waits_for_and_why(tmp_path):
    rig = RehearsalRig(SiteRehearsal().plan_with(3600), tmp_path, MagicMock(directory=tmp_path), None)
    answers = [
        {"spec": {"network": "none", "nics": {}}, "status": {"state": state, "reason": "no host", "health": None}}
        for state in ("waiting", "running")
    ]
    api = MagicMock(get=AsyncMock(side_effect=answers))
    asyncio.run(rig._check_boot(api, RehearsalCopy("db-test", standby()), None, 0))
    assert rig.progress.doing == "db: its copy is waiting: no host"
    assert rig.progress.results == ["db: its copy runs"]

"""What an operator reads while the roles of a replicated VM change, and during a rehearsal."""

import asyncio
from unittest.mock import AsyncMock, MagicMock

import pytest

from plasmacloud.cli.site.rehearsal_rig import RehearsalRig
from plasmacloud.cli.site.roles import _obstacle
from plasmacloud.lab.targets.sites.vm_suites import SiteRehearsal
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.site_roles import Role, SiteLink
from plasmacloud.vmc.service.vms.errors import NotPrimary, check_writable
from plasmacloud.vmc.sites.advice import advise
from plasmacloud.vmc.sites.records import Replicated
from plasmacloud.vmc.sites.rehearsal import RehearsalCopy
from plasmacloud.vmc.sites.status import NO_STANDBY


def standby(problem=""):
    return Replicated(kind="vm", name="db", role="standby", problem=problem)


def test_the_refusal_to_start_a_fenced_vm_does_not_suggest_promoting_its_old_data():
    with pytest.raises(NotPrimary) as refusal:
        check_writable(VmSpec(name="db", uuid="u", image="", site=SiteLink(role=Role.FENCED)))
    assert "plasma site status" in refusal.value.hint
    assert "promote" not in refusal.value.hint


def test_a_switchover_reports_a_missing_standby_only_if_something_prevents_it():
    assert not _obstacle(standby(NO_STANDBY))
    assert "the pool is full" in _obstacle(standby(f"{NO_STANDBY}: the pool is full"))


def test_a_promotion_names_the_remedy_only_if_the_vm_waits_for_an_operator():
    def progress(is_waiting):
        own, other = (SiteLink(role=Role.PRIMARY, promotions=history) for history in (("p", "q"), ("p",)))
        problem = advise(own, other, is_waiting=is_waiting).value.format(name="db")
        return _obstacle(Replicated(kind="vm", name="db", role="primary", problem=problem, is_urgent=True))

    assert "plasma site resume db" in progress(is_waiting=True)
    assert not progress(is_waiting=False)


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

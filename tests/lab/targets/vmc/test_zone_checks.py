"""The layout and the own checks of the zone suites. No cluster runs here."""

from plasmacloud.guests.ticker import Tick
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.failovers import printed_ticks
from plasmacloud.lab.targets.vmc.layout import Layout
from plasmacloud.lab.targets.vmc.zones.checks import check_zones, last_stay
from plasmacloud.lab.targets.vmc.zones.sites import ROOM_A, ROOM_B, ZONES, ZonesSeen
from plasmacloud.verify.checks import Verdict


def test_each_zone_has_one_store_member_and_the_witness_runs_nothing_else(tmp_path):
    plan = Layout(storages=names.HOSTS, witness=True).cloud_plan(tmp_path, str)
    assert [machine.name for machine in plan.store_machines] == [machines[0] for machines in ZONES.values()]
    assert [machine.roles for machine in plan.machines if machine.witness] == [{"store": {}}]


def test_shared_zones_false_promises_and_missing_delay_do_not_pass():
    def verdicts(*trials):
        return [check.verdict for check in check_zones(trials)]

    good = ZonesSeen(1, {"vm": [ROOM_B, ROOM_A]}, [], {"rooms": 5})
    bad = ZonesSeen(2, {"vm": [ROOM_A, ROOM_A]}, [ROOM_B], {"rooms": 0})
    assert verdicts(good) == [Verdict.PASS] * 3
    assert verdicts(good, bad) == [Verdict.FAIL, Verdict.FAIL, Verdict.INCONCLUSIVE]
    assert verdicts() == [Verdict.INCONCLUSIVE] * 3


def test_ticks_after_a_live_migration_belong_to_the_current_boot():
    assert last_stay(printed_ticks(b"boot 1\nT1\nT2\nT8\nT9\n"), 2) == (Tick(8, 2), Tick(9, 2))
    assert last_stay(printed_ticks(b"boot 1\nT1\nboot 2\nT2\n"), 2) == (Tick(2, 2),)

"""`plasma sim vms`: the real decisions keep their promises, and each mutant is found."""

import pytest

from plasmacloud.sim.vms.walks import MUTANTS, walks
from support.cli import invoke

FIRST_SEED = {
    "forgets-drains": 35,
    "ignores-recovery": 65,
    "adds-a-replica-during-a-grant": 2668,
    "forgets-its-writes-on-restart": 14236,
    "does-not-note-that-it-may-be-replaced": 2806,
    "takes-over-with-an-old-owner": 17970,
}
"""The first seeds that find the rarely detected mutants. If the simulation changes, the search continues from there."""


def test_invariants_hold_and_seeds_are_reproducible():
    assert invoke("sim", "vms", "--seeds", "95..105").exit_code == 0
    assert [*walks(7)] == [*walks(7)] != [*walks(8)]


@pytest.mark.extended
@pytest.mark.parametrize("mutant", MUTANTS)
def test_a_mutant_is_found(mutant):
    done = invoke("sim", "vms", "--seeds", f"{FIRST_SEED.get(mutant, 1)}..20000", "--mutant", mutant)
    assert (done.exit_code, f"--mutant {mutant}" in done.stderr) == (1, True)

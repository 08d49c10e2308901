"""The real keepers, agents, storage servers and controller outlast a replugged cable and a switch reboot."""

import pytest

from plasmacloud.sim.cloud.search.plan import Plan, Step
from plasmacloud.sim.cloud.search.workers import workers

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]


def test_no_guest_restarts_although_the_hosts_have_two_links():
    steps = Step("add-second-links"), Step("replug-cable", 1.0, 12), Step("reboot-switch", 1.0, 21)
    with workers() as run:
        outcome = run(Plan("hosts", 1, steps))
    assert not outcome.rule, "\n".join((*outcome.steps, outcome.text))
    assert outcome.states["guests-outlast-network-fault"] == 2

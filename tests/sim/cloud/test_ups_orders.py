"""Simulated machines that are powered off in the orders of a UPS, and machines whose reboots overlap."""

import random

import pytest

from plasmacloud.cluster.supervisor.stop_rule import Decision, StopRule
from plasmacloud.sim.cloud.hosts.ups import UpsCloud
from plasmacloud.sim.kernel import Kernel
from plasmacloud.sim.violation import Violation

pytestmark = pytest.mark.extended


def run(step, seed):
    """Take one step, and return the states that it has reached."""
    kernel = Kernel(seed)

    async def main():
        cloud = UpsCloud(kernel)
        await cloud.start()
        await cloud.steps[step][1](cloud, random.Random(seed))
        await cloud.finish()

    kernel.run(main)
    return kernel.trace.counts


@pytest.mark.parametrize(
    ("step", "seed", "state"),
    [("ups", 5, "ups-with-switch"), ("ups-without-switch", 2, "isolated-guest-writes")],
)
def test_guests_shut_down_and_run_again_with_equal_replicas(step, seed, state):
    assert run(step, seed)[state]


def test_two_overlapping_reboots_restart_no_guest():
    assert run("reboot-machines", 5)["overlapping-reboots"]


def test_machines_that_wait_for_nobody_cut_a_guests_power(monkeypatch):
    monkeypatch.setattr(StopRule, "decide", lambda *_: Decision(frozenset()))
    with pytest.raises(Violation, match="without a shutdown"):
        run("ups", 2)

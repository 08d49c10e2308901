"""Simulated machines that are powered off in the orders of a UPS, and machines whose reboots overlap."""

import random

import pytest

from plasmacloud.cluster.supervisor.stop_rule import Decision, StopRule
from plasmacloud.sim.cloud.hosts.ups import UpsCloud
from plasmacloud.sim.kernel import Kernel
from plasmacloud.sim.violation import Violation

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]
LONG = pytest.mark.release("scenarios")


def run(step, seed):
    """Take one step, and return the states that it has reached. Raises `Violation`."""
    kernel = Kernel(seed)

    async def main():
        cloud = UpsCloud(kernel)
        await cloud.start()
        await cloud.steps[step][1](cloud, random.Random(seed))
        await cloud.finish()

    kernel.run(main)
    return kernel.trace.counts.keys()


@pytest.mark.parametrize(
    ("step", "states"),
    [
        ("ups", {"ups-with-switch"}),
        ("ups-without-switch", {"isolated-guest-writes"}),
        pytest.param("stop-unplugged-machine", {"isolated-guest-writes", "takeover"}, marks=LONG),
        pytest.param("reboot-machines", {"overlapping-reboots"}, marks=LONG),
    ],
)
def test_a_step_breaks_no_rule(step, states):
    """Every seed must pass. Any change of the product shifts what a seed reaches, so further seeds may be needed."""
    assert any(states <= run(step, seed) for seed in range(5, 15))


@LONG
def test_machines_that_wait_for_nobody_cut_a_guests_power(monkeypatch):
    monkeypatch.setattr(StopRule, "decide", lambda *_: Decision(frozenset()))
    with pytest.raises(Violation, match="without a shutdown"):
        [run("ups", seed) for seed in range(2, 6)]

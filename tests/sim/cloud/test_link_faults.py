"""With the real keepers, agents and controller, no single network fault fakes a death, and none strands a guest."""

import asyncio
import math
import random

import pytest

from plasmacloud.sim.cloud.hosts import link_faults
from plasmacloud.sim.cloud.hosts.cluster import HostCloud
from plasmacloud.sim.cloud.hosts.host import install
from plasmacloud.sim.kernel import Kernel
from plasmacloud.vmc.service import failover
from plasmacloud.vmc.service.what_if import simulate_host_loss

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]


def simulate(scenario):
    """Run a scenario on three hosts with two links, the default restart delay and the VM db."""
    kernel = Kernel(3)

    async def main():
        cloud = HostCloud(kernel)
        cloud.add_machines(3, guests_per_host=4)
        install(kernel, cloud.hosts)
        for host in cloud.hosts:
            host.interfaces.nics = ("eno1", "eno2")
        await cloud.launch("db")
        await failover.set_restart_delay(cloud._client, 15)
        await asyncio.sleep(5)
        machine = cloud.qemus.executing("db").process.machine
        cloud.choose_host = lambda _: next(host for host in cloud.hosts if host.machine is machine)
        await scenario(cloud)

    kernel.run(main)


@pytest.mark.parametrize(
    ("fault", "seed", "choice"),
    [
        (link_faults._load_firewall, 2, "rejects for 6 s"),
        (link_faults._load_firewall, 1, "drops for 6 s"),
        (link_faults._silence_bond_port, 1, "for 6 s"),
        (link_faults._restart_networking, 1, "for 6 s"),
    ],
)
def test_a_fault_that_looks_like_a_death_restarts_no_guest(fault, seed, choice):
    async def scenario(cloud):
        guest = cloud.qemus.executing("db").guest
        assert (await fault(cloud, random.Random(seed), 15)).endswith(choice)
        await cloud.eventually("vm-runs", lambda: cloud.stopped_vm(["db"]), 10.0)
        assert cloud.qemus.executing("db").guest is guest

    simulate(scenario)


@pytest.mark.parametrize(("step", "seed"), [("flap-link", 5), ("shrink-mtu", 1)])
def test_guests_leave_a_host_whose_link_flaps_or_keeps_dropping_large_packets(monkeypatch, step, seed):
    async def scenario(cloud):
        assert await cloud.steps[step][1](cloud, random.Random(seed)) != "not attempted"

    monkeypatch.setattr(link_faults, "_SETTLE_S", 0)
    simulate(scenario)


def test_with_two_links_a_vm_runs_as_soon_after_a_power_cut_as_the_status_promises():
    async def scenario(cloud):
        await asyncio.sleep(10)
        assert {it.restart.after_s for it in (await simulate_host_loss(cloud._client)).hosts} == {4}
        server = cloud.servers[cloud.hosts.index(cloud.choose_host(None))]
        cloud._cut_power_of([server], cloud.kernel.rng)
        cloud._down_until_s[server] = math.inf
        await asyncio.sleep(4)
        assert cloud.qemus.executing("db")

    simulate(scenario)

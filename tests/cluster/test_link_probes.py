"""Link probes name the right fault, choose a working network quickly, and stay cheap in a large cluster."""

import itertools
import random
from unittest.mock import call, patch

import pytest

from plasmacloud.base.process import free_ports
from plasmacloud.cluster.links.detours import Detours
from plasmacloud.cluster.links.model import Fault, LinkFault, LinkReport, Network
from plasmacloud.cluster.links.peer import WINDOW_S, Peer
from plasmacloud.cluster.links.prober import Prober
from plasmacloud.cluster.links.schedule import FAST_TICK_S, Schedule
from plasmacloud.control.conditions import Effect
from plasmacloud.operations.health.links import link_conditions
from support.wait import wait_until

CLUSTER, SECOND, STORAGE = Network.CLUSTER, Network.SECOND, Network.STORAGE


class Simulation:
    """Machines in virtual time. Only the first three probe, and all answer."""

    def __init__(self, *networks, size=3):
        names = [f"n{number + 1}" for number in range(size)]
        self.machines = {name: Schedule() for name in names[:3]}
        for name, schedule in self.machines.items():
            schedule.follow({other: Peer(other, networks) for other in names if other != name})
        self.step, self.rounds, self.due, self.late = 0, 0, dict.fromkeys(names, 0), []
        self.run(5)

    def run(self, seconds, drops=lambda src, dst, network, large: False, frozen=""):
        """A ``frozen`` machine does not tick, and answers at the start of the next run."""
        while self.late:
            self._deliver(*self.late.pop(0), drops)
        for _ in range(round(seconds / FAST_TICK_S)):
            self.step += 1
            for name, schedule in self.machines.items():
                if name != frozen and self.step >= self.due[name]:
                    for probe in schedule.tick():
                        self.rounds += 1
                        if probe.peer.name == frozen:
                            self.late.append((name, probe))
                        else:
                            self._deliver(name, probe, drops)
                    self.due[name] = self.step + round(schedule.tick_s / FAST_TICK_S)

    def _deliver(self, name, probe, drops):
        peer = probe.peer
        for network in sorted(peer.networks):
            if probe.round.wants_large:
                probe.round.sizes[network] = 9000
            for large in (True, False) if probe.round.wants_large else (False,):
                if drops(name, peer.name, network, large):
                    continue
                if probe.urgent and peer.name in self.machines:
                    self.machines[peer.name].request(name)
                if not drops(peer.name, name, network, False):
                    peer.record_answer(probe.round.number, network, large=large)

    def findings(self):
        reports = {
            name: LinkReport(tuple(fault for peer in schedule.peers.values() for fault in peer.faults))
            for name, schedule in self.machines.items()
        }
        return [condition.sentence for condition in link_conditions(reports)]

    def carriers(self, network=CLUSTER):
        """Return the networks that carry the traffic from and to n2."""
        peers = [*self.machines["n2"].peers.values(), *(self.machines[name].peers["n2"] for name in ("n1", "n3"))]
        return {peer.carriers[network] for peer in peers}


def unplugged(*networks):
    return lambda src, dst, network, large: "n2" in (src, dst) and network in networks


@pytest.mark.parametrize("size", [3, 50])
def test_both_ends_leave_a_failed_link_within_six_ticks(size):
    cluster = Simulation(CLUSTER, SECOND, size=size)
    cluster.run(0.6, unplugged(CLUSTER))
    assert cluster.carriers() == {SECOND}
    (finding,) = cluster.findings()
    assert finding.startswith("n2 cannot reach n1")


@pytest.mark.parametrize("drops", [unplugged(), unplugged(CLUSTER), unplugged(CLUSTER, SECOND)])
def test_a_machine_among_fifty_sends_thirty_rounds_a_second_also_during_a_lasting_fault(drops):
    cluster = Simulation(CLUSTER, SECOND, size=50)
    cluster.run(8, drops)
    cluster.rounds = 0
    cluster.run(4, drops)
    assert cluster.rounds / len(cluster.machines) / 4 <= 30


def test_traffic_stays_off_a_flapping_link_and_returns_once_it_is_steady():
    cluster = Simulation(CLUSTER, SECOND)
    for _ in range(3):
        cluster.run(2, unplugged(CLUSTER))
        cluster.run(4)
        assert cluster.carriers() == {SECOND}
    cluster.run(WINDOW_S)
    assert (cluster.carriers(), cluster.findings()) == ({CLUSTER}, [])


def test_any_network_replaces_any_other_even_if_it_has_only_just_recovered():
    cluster = Simulation(*Network)
    for working in (STORAGE, CLUSTER, SECOND):
        cluster.run(0.6, unplugged(*set(Network) - {working}))
        assert cluster.carriers(CLUSTER) == cluster.carriers(STORAGE) == {working}


def test_a_detour_stays_while_the_peer_does_not_answer_at_all():
    cluster = Simulation(CLUSTER, SECOND)
    cluster.run(1, unplugged(CLUSTER))
    cluster.run(30, unplugged(CLUSTER, SECOND))
    cluster.run(0.3, unplugged(CLUSTER))
    assert cluster.carriers() == {SECOND}


def test_packets_queued_for_a_failed_link_are_dropped_once_its_detour_exists():
    cluster, detours = Simulation(CLUSTER, SECOND), Detours({CLUSTER: "a1", SECOND: "b1"})
    cluster.run(1, unplugged(CLUSTER))
    with patch("plasmacloud.cluster.links.detours.routes", autospec=True) as routes:
        for _ in range(2):
            detours.apply(cluster.machines["n1"].peers["n2"], {CLUSTER: "a2", SECOND: "b2"})
    detour = call.set_detour("a2", "b2", "a1")
    assert routes.mock_calls == [detour, call.drop_queued_packets("a2"), detour]


def test_a_starved_machine_causes_no_finding_and_no_detour():
    cluster = Simulation(CLUSTER, SECOND)
    for seconds in (0.3, 0.5, 0.2, 1, 0.4, 20, 0.3):
        for frozen in ("n2", ""):
            cluster.run(seconds, frozen=frozen)
            assert (cluster.carriers(), cluster.findings()) == ({CLUSTER}, [])


@pytest.mark.parametrize("size", [3, 50])
def test_a_broken_pair_an_mtu_mismatch_and_packet_loss_are_named_within_ten_seconds(size):
    dice = random.Random(size)
    faults = {
        "n1 cannot reach n3, although": lambda src, dst, network, large: (src, dst) == ("n3", "n1"),
        "n2 has an MTU mismatch with n1": lambda src, dst, network, large: large and dst == "n2",
        "n2 has packet loss to": lambda src, dst, network, large: "n2" in (src, dst) and dice.random() < 0.1,
    }
    cluster = Simulation(CLUSTER, size=size)
    for start, drops in faults.items():
        cluster.run(10, drops)
        (finding,) = cluster.findings()
        assert finding.startswith(start)
        cluster.run(WINDOW_S + 2)
        assert cluster.findings() == []


def test_a_firewall_that_has_always_blocked_the_probes_does_not_change_the_verdict():
    reports = {name: LinkReport((LinkFault(peer, CLUSTER, Fault.UNANSWERED),)) for name, peer in ("ab", "ba")}
    (condition,) = link_conditions(reports)
    assert condition.effect is Effect.NOTE
    assert "UDP port 7350" in condition.message


def test_a_prober_answers_only_its_peers_and_tells_them_of_an_invalid_certificate(monkeypatch):
    monkeypatch.setattr("plasmacloud.cluster.links.peer.SILENT_S", 0.5)
    (port,) = free_ports(1)
    a, b, c = ({CLUSTER: f"127.0.0.{number}"} for number in (1, 2, 3))
    probers = [Prober(a, {"b": b, "c": c}, port), Prober(b, {"a": a}, port), Prober(c, {}, port)]
    try:
        for prober in probers:
            prober.start()
        wait_until(lambda: probers[0].report == LinkReport((LinkFault("c", CLUSTER, Fault.UNANSWERED),)))
        probers[2].peers = {"a": a}
        wait_until(lambda: probers[0].report == LinkReport())
        probers[2].invalid_certificate = True
        wait_until(lambda: any("renew c.crt" in each.command for each in link_conditions({"a": probers[0].report})))
    finally:
        for prober in probers:
            prober.stop()


@pytest.mark.parametrize(("outages", "faults"), [(2, []), (3, [Fault.LOSS])])
def test_a_link_that_flaps_is_reported_for_a_while_and_keeps_its_traffic(outages, faults):
    peer, numbers = Peer("m2", [Network.CLUSTER]), itertools.count()

    def probe(seconds, *, answers):
        for number in itertools.islice(numbers, int(10 * seconds)):
            peer.begin_round(number, number / 10)
            if answers:
                peer.record_answer(number, Network.CLUSTER, large=False)
            peer.judge(number / 10)

    for _ in range(outages):
        probe(1.5, answers=True)
        probe(1.5, answers=False)
    probe(1.5, answers=True)
    assert ([it.fault for it in peer.faults], peer.working) == (faults, {Network.CLUSTER})
    probe(30, answers=True)
    assert peer.faults == ()

"""A path fails only on evidence from another host, and the gateways follow."""

import itertools

import msgspec
import pytest

from plasmacloud.client import KeyValue
from plasmacloud.common.network_model.records import HOSTS, Host
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.topology import Router, Topology
from plasmacloud.prismnet.northbound import gateway_order
from plasmacloud.prismnet.path_health import ROUND_S, PathHealth


def verdicts(make, *hosts, delay=1):
    """Return each host's verdict after each round. In a host's text, "x" is an answer. Reports are ``delay`` late."""
    paths, reports = [make() for _ in hosts], [[True] * len(hosts)] * delay
    found = [""] * len(hosts)
    for answers in zip(*hosts, strict=True):
        for number, (path, answer) in enumerate(zip(paths, answers, strict=True)):
            elsewhere = any(works for other, works in enumerate(reports[-delay]) if other != number)
            path.record("hop" if answer == "x" else "", works_elsewhere=elsewhere)
            found[number] += "F" if path.failed else "-"
        reports.append([bool(path.responder) for path in paths])
    return found


def test_a_silent_uplink_fails_within_three_seconds_and_returns_after_ten():
    silent, other = verdicts(PathHealth.of_uplink, "." * 10 + "x" * 30, "x" * 40)
    assert (silent.index("F") + 1) * ROUND_S == 2.5
    assert (silent.rindex("F") + 2 - 10) * ROUND_S == 10
    assert "F" not in other


@pytest.mark.parametrize(("leaves", "returns", "delay"), [*itertools.product((0, 1), (-1, 0, 1), (1, 2))])
def test_a_next_hop_that_answers_no_host_fails_no_uplink(leaves, returns, delay):
    later = ("x" * (4 + leaves)).ljust(40 + returns, ".").ljust(50, "x")
    assert "F" not in "".join(verdicts(PathHealth.of_uplink, "xxxx" + "." * 36 + "x" * 10, later, delay=delay))


def test_lost_probes_fail_nothing_and_a_flapping_uplink_stays_out():
    assert "F" not in verdicts(PathHealth.of_uplink, "x...." * 10, "x" * 50)[0]
    assert verdicts(PathHealth.of_uplink, ("." * 6 + "x" * 14) * 5, "x" * 100)[0].endswith("F" * 96)


def test_a_failed_uplink_returns_at_once_if_no_other_works():
    assert verdicts(PathHealth.of_uplink, "." * 10 + "x", "x" * 6 + "." * 5)[0] == "----FFFFFF-"


def test_a_replugged_tunnel_cable_moves_no_vm_and_a_repair_ends_the_fault():
    assert "F" not in verdicts(PathHealth.of_tunnels, "x" + "." * 20 + "x", "x" * 22)[0]
    assert verdicts(PathHealth.of_tunnels, "x" + "." * 30 + "x", "x" * 32)[0].endswith("FF-")


@pytest.mark.parametrize(
    ("has_answered", "sessions", "fails"),
    [(False, (), False), (False, (False, False), True), (True, (), True), (True, (False, True), False)],
)
def test_a_firewall_that_drops_the_pings_of_one_host_is_told_from_a_dead_link(has_answered, sessions, fails):
    path = PathHealth.of_tunnels()
    for responder in ("peer" * has_answered, *[""] * 30):
        path.record(responder, works_elsewhere=True, sessions=sessions)
    assert (path.failed, path.is_silent) == (fails, True)
    path.record("", works_elsewhere=True, sessions=(True,))
    assert not path.failed


def test_the_verdict_of_an_earlier_run_expires_unless_another_host_gets_answers():
    def after(*elsewhere):
        path = PathHealth.of_uplink(failed=True)
        for works in elsewhere:
            path.record("", works_elsewhere=works)
        return path.failed

    assert after(*[False] * 19)
    assert not after(*[False] * 20)
    assert after(True, *[False] * 40)


def test_a_host_with_a_failed_uplink_is_the_last_resort_and_the_others_keep_their_order():
    def order(*failed):
        hosts = {
            it: Host(it, it, failed_uplinks=("public",)) if it in failed else Host(it, it, ("public",)) for it in "abc"
        }
        view = {HOSTS + name: KeyValue(b"", msgspec.json.encode(it), 1, 1, 1, 0) for name, it in hosts.items()}
        return gateway_order(NetworkState(view, Topology(router={"gw": Router((), "192.0.2.10/24")})), "gw")

    first, *rest = order()
    assert order(first) == [*rest, first]
    assert order("a", "b", "c") == [first, *rest]

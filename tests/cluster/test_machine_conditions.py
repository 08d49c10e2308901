"""The checks of a machine's roles, clock and certificate."""

from datetime import UTC, datetime

import pytest

from plasmacloud.cluster.conditions import RoleCheck, certain_offset_s, check_certificate, check_clock
from plasmacloud.cluster.supervisor.machine_state import MachineState, RoleReport
from plasmacloud.cluster.supervisor.policy import RoleState


def test_a_role_is_reported_if_it_stays_unready_but_not_while_it_first_starts_or_is_halted():
    check = RoleCheck()

    def poll(times, state, **fields):
        machine = MachineState(name="m1", supervisor=1, roles=(RoleReport(name="pool", state=state, **fields),))
        return [(each.effect, each.message) for each in [check.poll(machine) for _ in range(times)][-1]]

    assert poll(20, RoleState.STARTING) == poll(20, RoleState.STOPPED) == poll(1, RoleState.READY) == []
    assert poll(3, RoleState.ENDED, problem="exit 1") == []
    failing = [("warn", "has a problem with its pool role: exit 1")]
    assert poll(1, RoleState.ENDED, problem="exit 1") == failing
    assert poll(1, RoleState.STARTING, problem="starting", restarts=1) == failing
    assert poll(1, RoleState.READY, restarts=1) == [("note", "has recently restarted its pool role")]
    assert poll(150, RoleState.READY, restarts=1) == []


def test_roles_without_a_supervisor_are_reported_unless_it_returns_soon():
    check, machine = RoleCheck(), MachineState(name="m1", supervisor=1, roles=())
    kinds = [[it.kind for it in check.poll(machine, is_supervised=False)] for _ in range(4)]
    assert kinds == [[], [], [], ["server"]]
    assert check.poll(machine) == []


@pytest.mark.parametrize(
    ("offsets_s", "wrong"), [([], False), ([0, 99], False), ([99, -99], False), ([99, 99], True), ([-99, -99, 0], True)]
)
def test_a_clock_is_wrong_if_most_peers_agree_that_it_is(offsets_s, wrong):
    assert bool(check_clock({f"n{number}": each for number, each in enumerate(offsets_s)})) == wrong


def test_a_single_peer_may_be_the_one_with_the_wrong_clock():
    assert check_clock({"n2": 99})[0].message.endswith("ahead of n2 (either clock may be wrong)")
    assert check_clock({"n2": 99, "n3": 99})[0].message.endswith("ahead of the other machines")


def test_a_slow_answer_is_not_a_clock_offset():
    assert [certain_offset_s(100, 200, peer_s) for peer_s in (60, 101, 199, 240)] == [40, 0, 0, -40]


def test_a_missing_certificate_is_reported(tmp_path):
    (condition,) = check_certificate(tmp_path / "m1.crt", datetime.now(UTC))
    assert condition.summary == "has a certificate that cannot be read"

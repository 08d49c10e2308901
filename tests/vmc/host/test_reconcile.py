"""The agent's decision table for each VM."""

import msgspec
import pytest

from plasmacloud.vmc.host.agent.reconcile import (
    AgentShutdown,
    Observations,
    Step,
    VmRecords,
    how_it_ended,
    plan,
    shutdown_attempt,
    shutdown_timeout_s,
)
from plasmacloud.vmc.host.protocol import GuestState, GuestView
from plasmacloud.vmc.model.records import Departure, MigrationTarget, Owner, Phase, Report, RunState, VmSpec
from plasmacloud.vmc.model.storage_records import Export

OWNER = Owner(uuid="u", generation=3, phase=Phase.RUNNING, host="h1", incarnation="life")
EXPORT = Export(uuid="u", generation=3, name="web-u.g3", address="127.0.0.1:10809")
SPEC = VmSpec(name="web", uuid="u", image="ticker")
GUEST = GuestView(vm="web", uuid="u", generation=3, state=GuestState.RUNNING, pid=7, started_ns=1, running_ns=2)
RUNNING = Report(
    uuid="u", generation=3, host="h1", state=RunState.RUNNING, pid=7, started_ns=1, running_ns=2
)  # fmt: skip


def plan_for(wanted: VmRecords, guest: GuestView | None, **observed: object):
    return plan("h1", "life", wanted, guest, Observations(**observed))


def step(owner: Owner | None, guest: GuestView | None, **wanted: object) -> Step:
    given = {"spec": SPEC, "export": EXPORT, **wanted}
    return plan_for(msgspec.convert({}, VmRecords) if owner is None else VmRecords(owner=owner, **given), guest).step


def with_phase(phase: Phase) -> Owner:
    return msgspec.structs.replace(OWNER, phase=phase)


@pytest.mark.parametrize(
    ("state", "to_run", "to_stop"),
    [
        (None, Step.START, Step.NOTHING),
        (GuestState.STARTING, Step.NOTHING, Step.KILL),
        (GuestState.RUNNING, Step.NOTHING, Step.POWER_DOWN),
        (GuestState.PAUSED, Step.RESUME, Step.RESUME),
        (GuestState.BLOCKED, Step.RESUME, Step.POWER_DOWN),
        (GuestState.ENDED, Step.NOTHING, Step.NOTHING),
    ],
)
def test_the_next_step_follows_from_the_phase_and_the_guest_state(
    state: GuestState | None, to_run: Step, to_stop: Step
) -> None:
    guest = None if state is None else msgspec.structs.replace(GUEST, state=state)
    assert step(with_phase(Phase.STARTING), guest) is to_run
    assert step(with_phase(Phase.RUNNING), guest) is (to_run if guest else Step.NOTHING)
    assert step(with_phase(Phase.STOPPING), guest) is to_stop


@pytest.mark.parametrize(
    ("state", "to_run", "to_stop"),
    [
        (None, Step.START, Step.NOTHING),
        (GuestState.STARTING, Step.NOTHING, Step.KILL),
        (GuestState.RUNNING, Step.PAUSE, Step.POWER_DOWN),
        (GuestState.PAUSED, Step.NOTHING, Step.RESUME),
        (GuestState.BLOCKED, Step.NOTHING, Step.POWER_DOWN),
        (GuestState.ENDED, Step.NOTHING, Step.NOTHING),
    ],
)
def test_the_next_step_of_a_paused_vm_follows_from_the_phase_and_the_guest_state(
    state: GuestState | None, to_run: Step, to_stop: Step
) -> None:
    guest = None if state is None else msgspec.structs.replace(GUEST, state=state)
    paused = msgspec.structs.replace(SPEC, paused=True)
    assert step(with_phase(Phase.STARTING), guest, spec=paused) is to_run
    assert step(with_phase(Phase.RUNNING), guest, spec=paused) is (to_run if guest else Step.NOTHING)
    assert step(with_phase(Phase.STOPPING), guest, spec=paused) is to_stop
    cut = msgspec.structs.replace(paused, running=False, force=True)
    alive = guest is not None and guest.state is not GuestState.ENDED
    assert step(with_phase(Phase.STOPPING), guest, spec=cut) is (Step.KILL if alive else Step.NOTHING)


def test_a_paused_guest_is_not_resumed_for_shutdown_if_unbooted_or_already_asked() -> None:
    paused = msgspec.structs.replace(GUEST, state=GuestState.PAUSED)
    assert step(with_phase(Phase.STOPPING), msgspec.structs.replace(paused, running_ns=0)) is Step.POWER_DOWN
    assert step(with_phase(Phase.STOPPING), msgspec.structs.replace(paused, ordered=True)) is Step.NOTHING


@pytest.mark.parametrize(
    "owner",
    [
        None,
        msgspec.structs.replace(OWNER, host="h2"),
        msgspec.structs.replace(OWNER, incarnation="the next life"),
        msgspec.structs.replace(OWNER, generation=4),
        msgspec.structs.replace(OWNER, uuid="another VM of this name"),
    ],
    ids=["nobody's", "another host's", "an earlier life's", "an older generation", "another VM's"],
)
def test_a_guest_that_does_not_match_the_owner_record_is_killed(owner: Owner | None) -> None:
    assert step(owner, GUEST) is Step.KILL
    assert step(owner, msgspec.structs.replace(GUEST, killed=True)) is Step.NOTHING, "it is dying"
    assert step(owner, msgspec.structs.replace(GUEST, state=GuestState.ENDED)) is Step.FORGET


@pytest.mark.parametrize("phase", [Phase.FENCING, Phase.WAITING, Phase.STOPPED, Phase.FAILED])
def test_a_guest_is_killed_in_phases_that_allow_none(phase: Phase) -> None:
    assert step(with_phase(phase), None) is Step.NOTHING
    assert step(with_phase(phase), GUEST) is Step.KILL


def test_a_start_waits_for_the_export_of_its_own_generation() -> None:
    owner = with_phase(Phase.STARTING)
    for export in (None, msgspec.structs.replace(EXPORT, generation=2), msgspec.structs.replace(EXPORT, name="")):
        assert step(owner, None, export=export) is Step.NOTHING
    assert step(owner, None, spec=None) is Step.NOTHING


def test_a_vanished_guest_is_reported_as_crashed() -> None:
    report = plan_for(VmRecords(owner=OWNER, spec=SPEC, export=EXPORT), None).report
    assert report is not None
    assert (report.state, report.status, report.clean) == (RunState.ENDED, "the guest is no longer on its host", False)


def test_a_forced_stop_kills_a_guest_even_during_its_shutdown() -> None:
    forced = msgspec.structs.replace(SPEC, running=False, force=True)
    for guest in (GUEST, msgspec.structs.replace(GUEST, ordered=True)):
        assert step(with_phase(Phase.STOPPING), guest, spec=forced) is Step.KILL


def test_an_ended_generation_is_not_started_again() -> None:
    ended = msgspec.structs.replace(RUNNING, state=RunState.ENDED)
    assert step(with_phase(Phase.STARTING), None, report=ended) is Step.NOTHING
    assert step(with_phase(Phase.STARTING), None, report=msgspec.structs.replace(ended, generation=2)) is Step.START


def test_reports_follow_the_guest() -> None:
    wanted = VmRecords(owner=OWNER, spec=SPEC, export=EXPORT)
    assert plan_for(wanted, GUEST).report == RUNNING
    blocked = plan_for(wanted, msgspec.structs.replace(GUEST, state=GuestState.BLOCKED)).report
    assert blocked is not None
    assert blocked.state is RunState.BLOCKED
    ended = msgspec.structs.replace(GUEST, state=GuestState.ENDED, exit_code=1)
    said = 'qemu-system-x86_64: -blockdev {"driver":"nbd","server":{"port":"1"}}: no such disk'
    report = plan_for(wanted, ended, last_log_line=said).report
    assert report is not None
    assert (report.state, report.status, report.clean) == (RunState.ENDED, "exit 1: no such disk", False)
    assert plan_for(wanted, msgspec.structs.replace(GUEST, state=GuestState.STARTING)).report is None


def test_a_vm_that_is_stopped_before_its_start_is_reported_as_ended_cleanly() -> None:
    report = plan_for(VmRecords(owner=with_phase(Phase.STOPPING)), None).report
    assert report is not None
    assert (report.state, report.clean) == (RunState.ENDED, True)


@pytest.mark.parametrize(
    ("ending", "status", "clean"),
    [
        ({"exit_code": 0, "cause": "guest-shutdown"}, "powered off", True),
        ({"exit_code": 0, "cause": "host-qmp-quit", "ordered": True}, "ended by the host", True),
        ({"exit_code": -9, "ordered": True}, "ended by the host", True),
        ({"ordered": True, "arrives": True, "running_ns": 0}, "its migration did not complete", False),
        ({"exit_code": -9}, "signal 9", False),
        ({"exit_code": 0, "cause": "host-signal"}, "QEMU quit: host-signal", False),
        ({"exit_code": 1}, "exit 1", False),
    ],
)
def test_a_guest_exit_is_described_and_classified_as_clean_or_not(
    ending: dict[str, object], status: str, clean: bool
) -> None:
    guest = msgspec.structs.replace(GUEST, state=GuestState.ENDED, **ending)
    assert how_it_ended(guest, "") == (status, clean)


def migrating(**fields: object) -> Owner:
    moving = {"phase": Phase.MIGRATING, "next_host": "h2", "next_incarnation": "other", "next_generation": 4}
    return msgspec.structs.replace(OWNER, **(moving | fields))


def test_a_migration_begins_once_the_target_is_ready() -> None:
    ready = MigrationTarget(uuid="u", generation=4, host="h2", address="h2:1")
    assert step(migrating(), GUEST) is Step.NOTHING
    assert step(migrating(), GUEST, arrival=ready) is Step.DEPART
    assert step(migrating(), GUEST, arrival=msgspec.structs.replace(ready, generation=3)) is Step.NOTHING
    for over in ({"complete": True}, {"problem": "broken off"}):
        told = Departure(uuid="u", generation=4, host="h1", **over)
        assert step(migrating(), GUEST, arrival=ready, departure=told) is Step.NOTHING


def test_the_source_stays_paused_after_the_transfer_until_the_controller_decides() -> None:
    still = msgspec.structs.replace(GUEST, state=GuestState.PAUSED)
    told = Departure(uuid="u", generation=4, host="h1", complete=True)
    assert step(migrating(), still, departure=told) is Step.NOTHING
    assert step(with_phase(Phase.RUNNING), still, departure=told) is Step.RESUME, "it was given up"
    assert step(migrating(next_generation=5), still, departure=told) is Step.RESUME, "before the next attempt"
    assert step(msgspec.structs.replace(OWNER, host="h2", generation=4), still, departure=told) is Step.KILL


def test_a_guest_blocked_on_its_disk_resumes_only_before_the_transfer_completes() -> None:
    blocked = msgspec.structs.replace(GUEST, state=GuestState.BLOCKED)
    ready = MigrationTarget(uuid="u", generation=4, host="h2", address="h2:1")
    assert step(migrating(), blocked, arrival=ready) is Step.RESUME
    wanted = VmRecords(owner=migrating(), spec=SPEC, export=EXPORT, arrival=ready)
    assert plan_for(wanted, blocked, disk_has_moved=True).step is Step.FOLLOW
    copied = msgspec.structs.replace(wanted, departure=Departure(uuid="u", generation=4, host="h1", complete=True))
    assert plan_for(copied, blocked, disk_has_moved=True).step is Step.NOTHING, "its memory is elsewhere"


def test_the_target_prepares_a_guest_and_resumes_it_only_as_its_owner() -> None:
    owner = migrating()
    coming = msgspec.structs.replace(owner, host="h2", incarnation="other", next_host="h1", next_incarnation="life")
    waiting = msgspec.structs.replace(GUEST, generation=4, state=GuestState.STARTING, arrives=True)
    ready = MigrationTarget(uuid="u", generation=4, host="h1", address="h1:1")
    assert step(coming, None) is Step.PREPARE
    assert step(coming, waiting) is Step.LISTEN
    assert step(coming, waiting, arrival=ready) is Step.NOTHING
    assert step(coming, GUEST) is Step.KILL, "an older generation"
    mine = msgspec.structs.replace(OWNER, generation=4, phase=Phase.FENCING)
    way = msgspec.structs.replace(EXPORT, generation=4)
    assert step(mine, waiting) is Step.NOTHING
    started = msgspec.structs.replace(mine, phase=Phase.STARTING)
    assert step(started, waiting, export=way) is Step.TAKE_OVER
    assert step(started, waiting) is Step.NOTHING, "the disk is not open for it yet"
    assert step(with_phase(Phase.RUNNING), waiting) is Step.KILL, "the migration was given up"


def test_a_target_that_cannot_start_the_guest_reports_the_reason() -> None:
    coming = migrating(host="h2", incarnation="other", next_host="h1", next_incarnation="life")
    ended = msgspec.structs.replace(GUEST, generation=4, state=GuestState.ENDED, exit_code=1, arrives=True)
    planned = plan_for(VmRecords(owner=coming, spec=SPEC, export=EXPORT), ended, last_log_line="no memory")
    assert planned.arrival is not None
    assert planned.arrival.problem == "exit 1: no memory"


@pytest.mark.parametrize("state", [GuestState.RUNNING, GuestState.PAUSED, GuestState.BLOCKED])
def test_reconnecting_to_a_moved_disk_precedes_other_steps(state: GuestState) -> None:
    guest = msgspec.structs.replace(GUEST, state=state)
    wanted = VmRecords(owner=OWNER, spec=SPEC, export=EXPORT)
    assert plan_for(wanted, guest, disk_has_moved=True).step is Step.FOLLOW
    other = msgspec.structs.replace(guest, generation=2)
    assert plan_for(wanted, other, disk_has_moved=True).step is Step.KILL


@pytest.mark.parametrize(
    ("running", "next_host", "requested_s", "expected_s"),
    [(False, "", 300, 300), (False, "", 1, 30), (True, "h1", 300, 300), (True, "h2", 300, 30), (False, "h2", 300, 300)],
    ids=["stop", "short wait", "restart", "later drain", "stop during a drain"],
)
def test_a_request_extends_the_shutdown_timeout(running, next_host, requested_s, expected_s) -> None:
    spec = msgspec.structs.replace(SPEC, running=running, restarts=1, shutdown_timeout_s=requested_s)
    owner = msgspec.structs.replace(OWNER, phase=Phase.STOPPING, next_host=next_host)
    assert shutdown_timeout_s(VmRecords(spec=spec, owner=owner), 30) == expected_s


@pytest.mark.parametrize(("next_host", "restarts", "expected_s"), [("h1", 1, 900), ("h1", 0, 300), ("h2", 0, 300)])
def test_a_drain_uses_the_timeout_of_the_vm_but_not_that_of_an_earlier_request(next_host, restarts, expected_s) -> None:
    spec = msgspec.structs.replace(SPEC, stop_timeout_s=300, shutdown_timeout_s=900, restarts=restarts)
    owner = msgspec.structs.replace(OWNER, next_host=next_host)
    assert shutdown_timeout_s(VmRecords(spec=spec, owner=owner), 30) == expected_s


@pytest.mark.parametrize("by_agent", [False, True])
def test_a_shutdown_continues_after_a_disk_failover(by_agent) -> None:
    wanted = VmRecords(spec=SPEC, owner=with_phase(Phase.STOPPING), export=EXPORT)
    guest = msgspec.structs.replace(GUEST, state=GuestState.BLOCKED, ordered=not by_agent, shutting_down=not by_agent)
    shutdown = AgentShutdown.PENDING if by_agent else AgentShutdown.UNAVAILABLE
    steps = [plan_for(wanted, guest, disk_has_moved=behind, agent_shutdown=shutdown).step for behind in (True, False)]
    assert steps == [Step.FOLLOW, Step.RESUME]


@pytest.mark.parametrize(
    ("phase", "state", "observed", "expected"),
    [
        (Phase.RUNNING, GuestState.PAUSED, {"has_lease": False}, Step.NOTHING),
        (Phase.RUNNING, GuestState.RUNNING, {"hot_plug_is_due": True}, Step.PLUG),
        (Phase.RUNNING, GuestState.RUNNING, {"hot_plug_is_due": True, "has_hung": True}, Step.KILL_HUNG),
        (Phase.MIGRATING, GuestState.RUNNING, {"has_hung": True}, Step.NOTHING),
        (Phase.MIGRATING, GuestState.PAUSED, {"is_departing": True}, Step.NOTHING),
        (Phase.MIGRATING, GuestState.PAUSED, {"is_departing": True, "disk_has_moved": True}, Step.DISCONNECT_DISK),
        (Phase.STOPPING, GuestState.RUNNING, {"agent_shutdown": AgentShutdown.AVAILABLE}, Step.ASK_GUEST_AGENT),
        (Phase.STOPPING, GuestState.RUNNING, {"agent_shutdown": AgentShutdown.PENDING}, Step.NOTHING),
        (Phase.STOPPING, GuestState.RUNNING, {"agent_shutdown": AgentShutdown.REFUSED}, Step.POWER_DOWN),
    ],
)
def test_the_observations_of_the_host_change_the_step(phase, state, observed, expected) -> None:
    wanted = VmRecords(owner=with_phase(phase), spec=SPEC, export=EXPORT)
    assert plan_for(wanted, msgspec.structs.replace(GUEST, state=state), **observed).step is expected


@pytest.mark.parametrize("phase", [Phase.RUNNING, Phase.STOPPING])
@pytest.mark.parametrize(("has_moved", "expected"), [(False, Step.NOTHING), (True, Step.KILL)])
def test_an_isolated_guest_is_neither_resumed_nor_connected_to_a_new_primary(phase, has_moved, expected) -> None:
    guest = msgspec.structs.replace(GUEST, state=GuestState.PAUSED, isolated=True, shutting_down=True)
    wanted = VmRecords(owner=with_phase(phase), spec=SPEC, export=EXPORT)
    assert plan_for(wanted, guest, disk_has_moved=has_moved).step is expected


@pytest.mark.parametrize(
    ("fields", "next_host", "cuts"),
    [
        ({"running": False}, "", False),
        ({"restarts": 1}, "h1", False),
        ({}, "h2", False),
        ({"power_off_late": True}, "h2", False),
        ({"running": False, "power_off_late": True}, "", True),
        ({"restarts": 1, "power_off_late": True}, "h1", True),
        ({}, "h1", True),
    ],
    ids=["stop", "restart", "drain", "drain after EC2", "EC2 stop", "EC2 reboot", "needed machine stops"],
)
def test_only_a_stopping_machine_or_ec2_cuts_the_power_of_a_late_guest(fields, next_host, cuts) -> None:
    owner = msgspec.structs.replace(OWNER, phase=Phase.STOPPING, next_host=next_host)
    wanted = VmRecords(spec=msgspec.structs.replace(SPEC, **fields), owner=owner)
    assert shutdown_attempt(wanted, host_stops=False) == (0 if cuts else 1)
    assert shutdown_attempt(wanted, host_stops=True) == 0


def test_a_missed_shutdown_is_reported_until_the_stop_is_repeated_or_forced_or_the_host_stops() -> None:
    def planned(state=GuestState.RUNNING, *, host_stops=False, **fields):
        spec = msgspec.structs.replace(SPEC, running=False, **fields)
        guest = msgspec.structs.replace(GUEST, state=state, missed_shutdown=1)
        wanted = VmRecords(spec=spec, owner=with_phase(Phase.STOPPING), export=EXPORT)
        return plan_for(wanted, guest, host_stops=host_stops)

    assert (planned().step, planned().report.missed_shutdown) == (Step.NOTHING, 1)
    assert planned(GuestState.BLOCKED).step is Step.RESUME
    assert planned(repeated_stops=1).step is planned(host_stops=True).step is Step.POWER_DOWN
    assert planned(force=True).step is Step.KILL

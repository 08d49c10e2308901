"""Code reacts to the kind of a problem whatever its wording, and still understands the bare texts of release 0.7.0."""

import pickle

import msgspec
import pytest

from plasmacloud.cluster.supervisor.machine_state import RoleReport
from plasmacloud.cluster.supervisor.policy import RoleProblem, Supervision
from plasmacloud.control.conditions import Condition
from plasmacloud.operations.health.advice import Advice
from plasmacloud.operations.health.causes import explain
from plasmacloud.vmc.model.devices import Plugged, PlugProblem
from plasmacloud.vmc.model.records import Departure
from plasmacloud.vmc.storage.shared.images import protocol


@pytest.mark.parametrize(
    ("refusal", "text_of_0_7"),
    [
        (
            protocol.DiskNotHere,
            "no server can copy its disk now: the VM has never run, or its second copy is being made",
        ),
        (protocol.DiskTakenAway, "the disk was needed for a move or a failover meanwhile"),
        (protocol.FeederNotNeeded, "the restore has ended, or has another feeder or primary replica"),
    ],
)
def test_a_refusal_keeps_its_class_between_processes_and_releases(refusal, text_of_0_7):
    sent = pickle.loads(pickle.dumps(refusal(hint="a hint")))
    assert (type(sent), str(sent), sent.hint) == (refusal, text_of_0_7, "a hint")
    assert type(protocol.refusal_from(protocol.kind_of(sent), "new words")) is refusal
    assert type(protocol.refusal_from("", text_of_0_7)) is refusal
    assert type(protocol.refusal_from("a-later-kind", "new words")) is protocol.ImageRefused


def test_a_role_has_the_kind_of_its_latest_problem():
    machine, kinds = Supervision({"pool": 1.0}), []
    for event in (
        lambda: machine.started("pool", 0),
        lambda: machine.tested("pool", "no quorum"),
        lambda: machine.tested("pool", ""),
        lambda: machine.probed("pool", unresponsive=True),
        lambda: machine.ended("pool", 1, "exited", 1),
        lambda: machine.started("pool", 2),
        lambda: machine.ended("pool", 6, "exited", 3),
    ):
        event()
        kinds.append(machine.problem_kind("pool"))
    assert kinds == ["unprobed", "unready", "", "unresponsive", "exited", "unprobed", "refused"]


def test_a_hung_role_is_recognized_in_the_state_file_of_0_7():
    written = b'{"name": "pool", "state": "starting", "problem": "it is not responding"}'
    assert msgspec.json.decode(written, type=RoleReport).problem_kind == RoleProblem.UNRESPONSIVE


def test_a_failed_growth_is_recognized_by_its_kind_or_by_the_text_of_0_7():
    for plugged in (Plugged(problem="new words", problem_kind="growth"), Plugged(problem="the vCPUs and memory: no")):
        assert [kind for kind in PlugProblem if plugged.has_problem(kind)] == [PlugProblem.GROWTH]


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"problem": "new words", "not_converging": True}, True),
        ({"problem": "the guest changes its memory faster than it can be sent: 9 MiB were left"}, True),
        ({"problem": "the migration was aborted"}, False),
    ],
)
def test_an_endless_migration_is_recognized_by_its_kind_or_by_the_text_of_0_7(fields, expected):
    assert Departure(uuid="u", generation=1, host="h1", **fields).would_never_end is expected


def test_a_root_cause_replaces_the_advice_on_the_same_condition_in_other_words():
    fault = Condition(machine="h1", kind="role", subject="pool", message="has a hung pool role")
    same, other = (Advice(subject="h1", says="words", command="", topic=it) for it in (fault.topic, "role/api"))
    assert explain([fault], [same, other])[1][1:] == (other,)

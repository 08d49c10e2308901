"""Examples of live migrations. `test_controller_model` checks all orders of events."""

import msgspec
import pytest
from vm_cluster import Cluster

from plasmacloud.vmc.controller.migration import ATTEMPTS, incompatibility, time_limit_s
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.inventory import Host
from plasmacloud.vmc.model.records import Departure, HostRecord, MigrationTarget, RunState
from plasmacloud.vmc.service.convergence import NotConverging, has_moved, has_stayed


def running(hosts: int = 3) -> Cluster:
    """Run one VM on h1 and request its migration. The controller has not seen the request yet."""
    cluster = Cluster(hosts=hosts, alike=True)
    cluster.launch("a", memory_mib=100)
    cluster.settle()
    cluster.order("a", migrations=1)
    return cluster


def test_a_migration_raises_the_generation_and_keeps_the_memory_size() -> None:
    cluster = running()
    cluster.order("a", memory_mib=300)
    cluster.decide()
    assert cluster.where() == {"a": "migrating h1"}
    cluster.settle()
    assert cluster.where() == {"a": "running h2"}
    owner, move = cluster.owner("a"), cluster.moves("a")[-1]
    assert (owner.generation, owner.memory_mib, owner.next_host) == (2, 100, "")
    assert (move.cause, move.from_host, move.to_host, move.proof, move.stopped_ns) == (
        "migrated",
        "h1",
        "h2",
        "export",
        1,
    )


def test_a_paused_vm_leaves_a_drained_host_with_its_memory_and_its_devices() -> None:
    cluster = running()
    cluster.order("a", migrations=0, paused=True, network="user")
    report = cluster.vm("a").report
    assert report is not None
    cluster.put(records.REPORTS + "a", msgspec.structs.replace(report, state=RunState.PAUSED))
    cluster.drain("h1")
    cluster.decide()
    assert cluster.where() == {"a": "migrating h1"}
    assert cluster.owner("a").network == "none", "the card comes with its next start"

    cluster.order("a", paused=False)
    cluster.settle()
    assert (cluster.where(), cluster.owner("a").network) == ({"a": "running h2"}, "none")


@pytest.mark.parametrize("has_ended", [has_moved, has_stayed])
@pytest.mark.parametrize("after_switchover", [False, True])
def test_a_guest_that_crashed_is_not_reported_as_migrated(has_ended, after_switchover) -> None:
    cluster = running()
    cluster.settle()
    assert has_ended(cluster.vm("a"), cluster.vm("a").spec)
    cluster.order("a", migrations=2)
    cluster.decide()
    if after_switchover:
        cluster.settle()
    cluster.guest_ends("a", "signal 11")
    cluster.settle()
    with pytest.raises(NotConverging, match="a was not migrated: it was restarted"):
        has_ended(cluster.vm("a"), cluster.vm("a").spec)


def test_a_migration_goes_to_the_requested_host() -> None:
    cluster = running()
    cluster.order("a", migrate_to="h3")
    cluster.settle()
    assert cluster.where() == {"a": "running h3"}


@pytest.mark.parametrize(
    ("wanted", "why"),
    [("h1", "it already runs on h1"), ("h2", "h2 emulates with QEMU 8.0, h1 with 7.2"), ("h9", "h9 is not alive")],
)
def test_an_impossible_migration_is_refused_with_the_reason(wanted: str, why: str) -> None:
    cluster = running()
    record = records.decode_record(cluster.store.view[records.HOSTS + "h2"].value, HostRecord)
    cluster.put(records.HOSTS + "h2", msgspec.structs.replace(record, qemu="8.0"))
    cluster.order("a", migrate_to=wanted)
    cluster.settle()
    assert (cluster.where(), cluster.owner("a").stayed) == ({"a": "running h1"}, why)
    assert cluster.owner("a").generation == 1


@pytest.mark.parametrize("side", ["arrival", "departure"])
def test_a_failed_migration_keeps_the_vm_in_place_and_uses_up_its_generation(side: str) -> None:
    cluster = running()
    cluster.order("a", migrate_to="h2")
    cluster.decide()
    owner = cluster.owner("a")
    kind, key = (MigrationTarget, records.ARRIVALS) if side == "arrival" else (Departure, records.DEPARTURES)
    cluster.put(key + "a", kind(uuid=owner.uuid, generation=owner.next_generation, host="h2", problem="no memory"))
    cluster.decide()
    assert cluster.where() == {"a": "running h1"}
    assert "no memory" in cluster.owner("a").stayed
    assert "no memory" in cluster.moves("a")[-1].problem
    cluster.order("a", migrations=2)
    cluster.settle()
    assert (cluster.where(), cluster.owner("a").generation) == ({"a": "running h2"}, 3)
    assert cluster.owner("a").stayed == ""


def test_the_generation_of_a_failed_migration_is_not_reused_after_a_wait() -> None:
    cluster = running(hosts=2)
    cluster.decide()
    cluster.lose("h2")
    cluster.settle()
    cluster.drain("h1")
    cluster.guest_ends("a", "signal 9")
    cluster.settle(after_s=1)
    assert cluster.where() == {"a": "waiting"}
    cluster.lease("h2")
    cluster.settle()
    assert (cluster.where(), cluster.owner("a").generation) == ({"a": "running h2"}, 3)


def test_a_migrating_vm_stays_if_the_target_dies_and_fails_over_if_the_source_dies() -> None:
    for lost, where in (("h2", "running h1"), ("h1", "running h2")):
        cluster = running()
        cluster.order("a", migrate_to="h2")
        cluster.decide()
        cluster.lose(lost)
        cluster.settle(after_s=1)
        assert cluster.where() == {"a": where}


def test_a_completed_transfer_is_committed_although_the_source_dies() -> None:
    cluster = running()
    cluster.decide()
    cluster.work()
    cluster.lose("h1")
    cluster.settle(after_s=1)
    assert cluster.where() == {"a": "running h2"}
    assert cluster.moves("a")[-1].cause == "migrated"


def test_a_migration_can_be_cancelled_or_redirected_before_it_completes() -> None:
    cluster = running()
    cluster.decide()
    cluster.order("a", migrations=2, migrate_to="h1")
    cluster.decide()
    assert cluster.where() == {"a": "running h1"}
    assert cluster.owner("a").stayed == "it already runs on h1"
    cluster.order("a", migrations=3, migrate_to="")
    cluster.decide()
    cluster.order("a", migrations=4, migrate_to="h3")
    cluster.settle()
    assert cluster.where() == {"a": "running h3"}


def test_a_migration_is_aborted_at_its_time_limit() -> None:
    cluster = running()
    cluster.decide()
    cluster.now_s += time_limit_s(100)
    cluster.decide()
    assert cluster.where() == {"a": "running h1"}
    assert "could not copy its memory in time: h2 never became ready" in cluster.owner("a").stayed


def test_a_drain_migrates_live_and_restarts_a_vm_only_if_that_fails() -> None:
    cluster = running()
    cluster.order("a", migrations=0)
    cluster.drain("h1")
    for attempt in range(ATTEMPTS):
        cluster.decide()
        assert cluster.where() == {"a": "migrating h1"}, attempt
        owner = cluster.owner("a")
        said = Departure(uuid=owner.uuid, generation=owner.next_generation, host="h1", problem="broken off")
        cluster.put(records.DEPARTURES + "a", said)
    cluster.decide()
    assert cluster.where() == {"a": "stopping h1"}
    cluster.settle()
    assert cluster.where() == {"a": "running h3"}, "h2 has failed twice"


def test_a_drain_tries_every_compatible_host_before_it_restarts_a_guest() -> None:
    cluster = running(hosts=5)
    cluster.order("a", migrations=0)
    cluster.drain("h1")
    for target in ("h2", "h3", "h4"):
        cluster.decide()
        owner = cluster.owner("a")
        assert owner.next_host == target
        refusal = MigrationTarget(uuid=owner.uuid, generation=owner.next_generation, host=target, problem="disk full")
        cluster.put(records.ARRIVALS + "a", refusal)
    cluster.decide()
    assert (cluster.where(), cluster.owner("a").next_host) == ({"a": "migrating h1"}, "h5")


def test_cancelled_migrations_do_not_count_as_failed_attempts_of_a_drain() -> None:
    cluster = running()
    for order in range(1, ATTEMPTS + 1):
        cluster.order("a", migrations=2 * order - 1, migrate_to="")
        cluster.decide()
        assert cluster.where() == {"a": "migrating h1"}
        cluster.order("a", migrations=2 * order, migrate_to="h1")
        cluster.settle()
        assert cluster.where() == {"a": "running h1"}
    cluster.drain("h1")
    cluster.decide()
    assert cluster.where() == {"a": "migrating h1"}


def host(**fields: object) -> Host:
    record = HostRecord(
        **{  # type: ignore[arg-type]
            "name": "h",
            "incarnation": "1",
            "boot_id": "b",
            "accelerator": "kvm",
            "cpu": "x",
            "qemu": "8.2",
            "cpus": 1,
            "memory_mib": 1,
            **fields,
        }
    )
    return Host(name="h", record=record)


def test_migration_needs_compatible_qemu_versions_cpus_and_accelerators() -> None:
    assert not incompatibility(host(), host())
    assert not incompatibility(host(), host(qemu="10.0"))
    assert "newer 8.2" in incompatibility(host(), host(qemu="7.2"))
    assert "different CPU model" in incompatibility(host(), host(cpu="y"))
    assert "with tcg" in incompatibility(host(), host(accelerator="tcg"))
    assert "emulates" in incompatibility(host(accelerator="tcg"), host(accelerator="tcg", qemu="10.0"))

"""Hosts that are alive but unhealthy: placement, evacuation, probation, retries and what the status says."""

import pytest
from msgspec.structs import replace
from vm_cluster import Cluster

from plasmacloud.control.conditions import Condition, Effect, encode_report, report_key
from plasmacloud.operations.health.advice import find_remedy
from plasmacloud.operations.health.overview import build_overview
from plasmacloud.operations.health.snapshot import SnapshotReader
from plasmacloud.vmc.controller.drain import departures, plan_failover, progress
from plasmacloud.vmc.controller.probation import STABLE_S
from plasmacloud.vmc.host.checks.system_disk import HUNG
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.devices import STATE_PROCESS_DIED, Devices, Plugged
from plasmacloud.vmc.model.failover_settings import LEASE_KEY, SUSPENSION_KEY, LeaseSetting, Suspension
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.service.convergence import NotConverging, has_moved

QEMU = Condition(kind="qemu", message="cannot start QEMU: status 1", effect=Effect.MIGRATE, blocks_starts=True)
UPLINK = Condition(kind="uplink", subject="br0", message="has no uplink", effect=Effect.MIGRATE)
HOSTS = ("h1", "h2", "h3")


class Hosts(Cluster):
    """Three hosts with heartbeats and a bridge. The VM ``web`` runs on h1."""

    def __init__(self, alike=True, **spec):
        super().__init__(alike=alike)
        for host in HOSTS:
            self.register(host, bridges=("br0",))
        self.launch("web", **spec)
        self.settle()

    @property
    def inventory(self):
        return InventoryReader().read(self.store.view)

    @property
    def overview(self):
        return build_overview(SnapshotReader().read(self.store.view, None, 0))

    def register(self, host, **fields):
        self.put(records.HOSTS + host, replace(self.inventory.hosts[host].record, **fields))

    def report(self, host, *conditions, source="checks"):
        self.store.put(report_key(host, source), encode_report(conditions))

    def silence(self, host):
        self.dead.add(host)
        self.store.delete(report_key(host, "agent"))

    def run_for(self, seconds):
        for _ in range(seconds // 2):
            self.settle(2)

    def fail_migration(self):
        self.decide()
        owner = self.owner("web")
        if owner.next_host:
            failure = {"uuid": owner.uuid, "generation": owner.next_generation, "host": owner.next_host}
            self.put(records.ARRIVALS + "web", records.MigrationTarget(**failure, problem="no memory"))
            self.decide()
        return owner.next_host

    def last_move(self):
        move = self.moves("web")[-1]
        return move.cause, move.to_host, "live" if move.stopped_ns else "boot"


def test_a_lasting_condition_migrates_vms_and_a_brief_one_does_not():
    cluster = Hosts(require_live_migration=True)
    for conditions, lasts_s in (([QEMU], 4), ([], 40), ([QEMU], 4)):
        cluster.report("h1", *conditions)
        cluster.run_for(lasts_s)
    assert cluster.owner("web").generation == 1
    cluster.run_for(2)
    assert cluster.last_move() == ("host unhealthy", "h2", "live")
    assert cluster.overview.verdict.headline == "h1 cannot start QEMU: status 1"
    assert cluster.overview.hosts[0].status.state == "unhealthy"


def test_the_episodes_of_a_condition_that_comes_and_goes_add_up():
    cluster = Hosts(require_live_migration=True)
    for conditions in ([QEMU], [], [QEMU]):
        cluster.report("h1", *conditions)
        cluster.run_for(4)
    assert cluster.last_move() == ("host unhealthy", "h2", "live")


@pytest.mark.parametrize(
    ("condition", "spec", "host"), [(QEMU, {}, "h1"), (HUNG, {}, "h2"), (HUNG, {"require_live_migration": True}, "h1")]
)
def test_a_vm_that_cannot_migrate_restarts_only_if_it_must_and_may(condition, spec, host):
    cluster = Hosts(alike=False, **spec)
    cluster.report("h1", condition)
    cluster.run_for(40)
    assert cluster.reason("web") == f"h1 {condition.summary}"
    cluster.put(records.REPORTS + "web", replace(cluster.vm("web").report, state=records.RunState.BLOCKED))
    cluster.settle(2)
    assert cluster.where() == {"web": f"running {host}"}


@pytest.mark.parametrize(("stall", "host"), [("", "h1"), (records.DISK_STALL, "h2")])
def test_resuming_a_paused_vm_on_an_unhealthy_host_restarts_it_only_if_it_is_stalled(stall, host):
    cluster = Hosts(alike=False)
    cluster.order("web", paused=True)
    cluster.put(records.REPORTS + "web", replace(cluster.vm("web").report, state=records.RunState.PAUSED, stall=stall))
    cluster.report("h1", HUNG)
    cluster.run_for(40)
    assert cluster.where() == {"web": "running h1"}
    cluster.order("web", paused=False)
    cluster.settle(2)
    assert cluster.where() == {"web": f"running {host}"}
    cluster.run_for(16)  # The host never resumes the guest.
    assert cluster.where() == {"web": "running h2"}


def test_a_drain_waits_until_an_evacuated_vm_runs_on_its_new_host():
    cluster = Hosts()
    cluster.silence("h1")
    cluster.run_for(28)
    cluster.drain("h1")
    cluster.now_s += 2
    for phase in ("fencing", "starting"):
        cluster.decide()
        assert cluster.where() == {"web": f"{phase} h2"}
        assert progress(cluster.inventory, "h1", ["web"]).leaving == ("web",)
        cluster.work()
        cluster.now_s += 2
    cluster.decide()
    assert progress(cluster.inventory, "h1", ["web"]).moved == {"web": "h2"}


def test_a_migration_is_aborted_if_the_target_waits_and_the_source_never_begins():
    cluster = Hosts()
    cluster.report("h1", HUNG)
    cluster.dead.add("h1")
    cluster.run_for(20)
    assert cluster.owner("web").next_host == "h2"
    ready = records.MigrationTarget(uuid=cluster.owner("web").uuid, generation=2, host="h2", address="h2:1")
    cluster.put(records.ARRIVALS + "web", ready)
    cluster.decide()
    assert cluster.moves("web")[1].problem == "h1 has a system disk that hangs"


@pytest.mark.parametrize("condition", [QEMU, UPLINK, HUNG])
def test_a_condition_of_all_hosts_is_reported_and_moves_nothing(condition):
    cluster = Hosts(segment="bridge:br0")
    for host in HOSTS:
        cluster.report(host, condition)
        cluster.run_for(2)
    cluster.run_for(60)
    assert len(cluster.moves("web")) == 1
    assert tuple(each.machine for each in cluster.overview.conditions) == HOSTS


def test_a_vm_whose_bridge_no_host_has_names_the_bridge_instead_of_capacity():
    assert Hosts(segment="bridge:vmbr0").reason("web") == "no available host has the bridge vmbr0"
    assert "with the bridge br0 has capacity" in Hosts(segment="bridge:br0", memory_mib=1 << 20).reason("web")


def test_a_dead_uplink_concerns_only_the_vms_on_its_bridge():
    cluster = Hosts()
    cluster.report("h1", UPLINK)
    cluster.report("h2", UPLINK)
    assert not cluster.overview.conditions
    cluster.launch("lan", segment="bridge:br0")
    cluster.run_for(20)
    assert cluster.where() == {"web": "running h1", "lan": "running h3"}
    assert not departures(cluster.inventory, "h3")["lan"].host
    assert plan_failover(cluster.inventory, "h3")["lan"].host == "h2"


def test_a_dead_tunnel_link_moves_only_the_vms_on_ovn():
    cluster = Hosts()
    for host in HOSTS:
        cluster.register(host, ovn=True)
    cluster.launch("lan", segment="ovn:lan:10.0.0.2/24", prefer_hosts=("h1",))
    cluster.settle()
    assert cluster.where() == {"web": "running h1", "lan": "running h1"}
    cluster.report("h1", replace(UPLINK, subject="br-int"), source="network")
    cluster.run_for(20)
    assert (cluster.owner("web").host, cluster.owner("lan").host) == ("h1", "h2")


def test_hosts_that_cannot_start_guests_offer_no_failover_capacity():
    cluster = Hosts()
    cluster.report("h2", QEMU)
    cluster.silence("h3")
    assert "h2 cannot start QEMU; h3 has an agent that" in plan_failover(cluster.inventory, "h1")["web"].why
    cluster.lose("h1")
    cluster.run_for(2)
    assert "h2 cannot start QEMU" in cluster.reason("web")
    cluster.report("h2")
    cluster.settle()
    assert cluster.where() == {"web": "running h2"}


@pytest.mark.parametrize("lease_s", [0, 20])
def test_the_vms_of_a_silent_agent_restart_after_a_delay(lease_s):
    cluster = Hosts()
    if lease_s:
        cluster.put(LEASE_KEY, LeaseSetting(lease_s=lease_s))
    cluster.silence("h1")
    cluster.settle(3600)  # The controller itself did not run.
    cluster.put(records.EXPORTS + "web", replace(cluster.vm("web").export, volume_problem="no space"))
    assert cluster.state("web") == "unreachable"
    cluster.run_for(26 + lease_s)
    assert cluster.owner("web").generation == 1
    cluster.run_for(2)
    assert cluster.last_move() == ("host unhealthy", "h2", "boot")


def test_an_unmanaged_vm_whose_disk_has_moved_restarts_sooner():
    cluster = Hosts()
    cluster.silence("h1")
    cluster.settle()
    cluster.put(records.EXPORTS + "web", replace(cluster.vm("web").export, address="other:10809"))
    cluster.new_controller()
    cluster.run_for(8)
    assert cluster.where() == {"web": "running h2"}


@pytest.mark.parametrize("excuse", [lambda it: it.silence("h2"), lambda it: it.put(SUSPENSION_KEY, Suspension())])
def test_nothing_restarts_if_most_agents_are_silent_or_failover_is_suspended(excuse):
    cluster = Hosts()
    cluster.silence("h1")
    excuse(cluster)
    cluster.run_for(60)
    assert cluster.owner("web").generation == 1


def test_an_evacuation_tries_all_hosts_and_never_gives_up():
    cluster, targets = Hosts(), []
    cluster.report("h1", QEMU)
    for _ in range(40):
        targets += filter(None, [cluster.fail_migration(), cluster.fail_migration()])
        cluster.now_s += 300
    assert targets[:4] == ["h2", "h3", "h2", "h3"]
    assert len(cluster.moves("web")) <= 21
    cluster.settle()
    assert cluster.last_move()[::2] == ("host unhealthy", "live")


def test_a_migration_to_any_host_fails_only_after_all_were_tried():
    cluster = Hosts()
    cluster.order("web", migrations=1)
    assert cluster.fail_migration() == "h2"
    assert not has_moved(cluster.vm("web"), cluster.vm("web").spec)
    assert cluster.fail_migration() == "h3"
    with pytest.raises(NotConverging, match="h3: no memory"):
        has_moved(cluster.vm("web"), cluster.vm("web").spec)


def test_a_vm_that_no_host_could_start_is_retried_slowly():
    cluster = Hosts()
    for _ in range(6):
        cluster.settle(10)
        cluster.guest_ends("web", "exit 1: Cannot allocate memory", ran=False)
    cluster.settle(29)
    assert cluster.state("web") == "failed"
    cluster.settle(1)
    assert cluster.state("web") == "running"


def test_a_host_that_flapped_is_the_last_choice_until_it_is_stable():
    cluster = Hosts(memory_mib=300)
    cluster.lose("h1")
    cluster.settle(1)
    cluster.lease("h1")
    cluster.new_controller()
    assert [each.kind for each in cluster.overview.conditions] == ["probation"]
    assert cluster.overview.verdict.may_die
    for name in ("a", "b"):
        cluster.launch(name, memory_mib=800)
        cluster.settle()
    assert cluster.where() == {"a": "running h3", "b": "running h1", "web": "running h2"}
    cluster.settle(STABLE_S)
    assert not cluster.overview.conditions


@pytest.mark.parametrize("drained", [False, True])
def test_the_third_unplanned_restart_begins_a_probation(drained):
    cluster = Hosts()
    if drained:
        cluster.drain("h1")
    for _ in range(3):
        assert not cluster.overview.conditions
        cluster.lose("h1")
        cluster.settle(1)
        cluster.boot("h1")
        cluster.settle(1)
    assert bool(cluster.overview.conditions) != drained


@pytest.mark.parametrize("incarnations", [["2"], ["crashes", "2"]])
def test_a_keeper_that_crashes_again_before_it_is_ready_begins_a_probation(incarnations):
    cluster = Hosts()
    for incarnation in incarnations:
        cluster.put(records.ALIVE + "h1", records.HostLease(incarnation=incarnation))
        cluster.settle()
    cluster.boot("h1")
    cluster.settle()
    assert bool(cluster.overview.conditions) == ("crashes" in incarnations)


def test_a_host_that_alone_fails_to_start_a_vm_is_on_probation():
    cluster = Hosts()
    cluster.launch("new")
    cluster.decide()
    cluster.work()
    cluster.decide()
    cluster.guest_ends("new", "exit 1", ran=False)
    cluster.settle()
    assert [(each.machine, each.kind) for each in cluster.overview.conditions] == [("h2", "probation")]


def test_a_dead_firmware_state_process_is_a_warning():
    cluster = Hosts()
    cluster.put(records.REPORTS + "web", replace(cluster.vm("web").report, plugged=Plugged(problem=STATE_PROCESS_DIED)))
    assert not cluster.overview.verdict.may_die
    assert cluster.overview.advice[0].command == "plasma vm restart web"


def test_no_remedy_names_a_host_that_lacks_what_the_vm_needs():
    cluster = Hosts(devices=Devices(firmware="uefi"))
    cluster.register("h1", features=("uefi",))
    cluster.settle()
    assert "none provides the firmware uefi (OVMF): install that" in cluster.overview.advice[0].says
    assert find_remedy(cluster.inventory) == ("", "")

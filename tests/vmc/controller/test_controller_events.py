"""Many VMs, many hosts, and whatever happens to them: nothing is promised twice, and in the end all is as wanted."""

from typing import Any

import hypothesis.strategies as st
import pytest
from hypothesis import settings
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)
from vm_cluster import Cluster

from plasmacloud.vmc.controller import reconciler
from plasmacloud.vmc.controller.capacity import host_capacities
from plasmacloud.vmc.controller.placement import CPUS_SHARED
from plasmacloud.vmc.model.inventory import Inventory, InventoryReader
from plasmacloud.vmc.model.records import Phase

HOSTS = ("h1", "h2", "h3")
VMS = tuple("abcdefgh")
hosts, vms = st.sampled_from(HOSTS), st.sampled_from(VMS)
memory = st.sampled_from([100, 400, 900])
pause_s = st.sampled_from([0.0, 0.1, 0.3, 1.0, 4.0, 70.0])


class Events(RuleBasedStateMachine):
    """Between two events, the controller runs once, or the whole cluster settles, or nothing happens."""

    def __init__(self) -> None:
        super().__init__()
        self.cluster = Cluster(hosts=len(HOSTS))
        self.generations: dict[str, int] = {}

    @property
    def inventory(self) -> Inventory:
        return InventoryReader().read(self.cluster.store.view)

    def exists(self, vm: str) -> bool:
        found = self.inventory.vms.get(vm)
        return found is not None and found.spec is not None and not found.spec.deleted

    @initialize(sizes=st.lists(memory, min_size=2, max_size=len(VMS)))
    def launch_some(self, sizes: list[int]) -> None:
        for vm, memory_mib in zip(VMS, sizes, strict=False):
            self.cluster.launch(vm, memory_mib=memory_mib)
        self.cluster.settle()

    @rule(vm=vms, memory_mib=memory)
    def launch(self, vm: str, memory_mib: int) -> None:
        if vm not in self.inventory.vms:
            self.cluster.launch(vm, memory_mib=memory_mib)

    @rule(vm=vms, force=st.booleans())
    def stop(self, vm: str, force: bool) -> None:
        if self.exists(vm):
            self.cluster.order(vm, running=False, force=force)

    @rule(vm=vms)
    def start(self, vm: str) -> None:
        if self.exists(vm):
            spec = self.inventory.vms[vm].spec
            assert spec is not None
            self.cluster.order(vm, running=True, force=False, starts=spec.starts + 1)

    @rule(vm=vms)
    def delete(self, vm: str) -> None:
        if self.exists(vm):
            self.cluster.order(vm, running=False, force=True, deleted=True)

    @rule(vm=vms, clean=st.booleans())
    def guest_ends(self, vm: str, clean: bool) -> None:
        found = self.inventory.vms.get(vm)
        if found is not None and found.owner is not None and found.owner.phase is Phase.RUNNING:
            self.cluster.guest_ends(vm, "it ended", clean=clean)

    @rule(host=hosts)
    def host_is_cut_off(self, host: str) -> None:
        self.cluster.lose(host)

    @rule(host=hosts)
    def host_is_back(self, host: str) -> None:
        self.cluster.lease(host)

    @rule(host=hosts)
    def host_restarts(self, host: str) -> None:
        self.cluster.boot(host)

    @rule(host=hosts)
    def host_is_drained(self, host: str) -> None:
        self.cluster.drain(host)

    @rule(host=hosts)
    def host_is_taken_back(self, host: str) -> None:
        self.cluster.undrain(host)

    @rule()
    def controller_restarts(self) -> None:
        self.cluster.new_controller()

    @precondition(lambda self: self.cluster.pool)
    @rule()
    def pool_is_gone(self) -> None:
        self.cluster.close_pool()

    @precondition(lambda self: not self.cluster.pool)
    @rule()
    def pool_is_back(self) -> None:
        self.cluster.open_pool()

    @rule(after_s=pause_s)
    def controller_looks(self, after_s: float) -> None:
        self.cluster.now_s += after_s
        self.cluster.decide()

    @rule(after_s=pause_s)
    def everybody_works(self, after_s: float) -> None:
        self.cluster.settle(after_s)

    @invariant()
    def no_host_is_promised_twice(self) -> None:
        for room in host_capacities(self.inventory):
            assert room.memory_taken_mib <= room.memory_mib
            assert room.cpus_taken <= room.cpus * CPUS_SHARED

    @invariant()
    def generations_only_rise_and_none_begins_on_a_drained_host(self) -> None:
        inventory = self.inventory
        owners = {vm.name: vm.owner for vm in inventory.vms.values() if vm.owner is not None}
        now = {vm: owner.generation for vm, owner in owners.items()}
        assert all(now[vm] >= before for vm, before in self.generations.items() if vm in now)
        begun = {owner.host for vm, owner in owners.items() if owner.generation > self.generations.get(vm, 0)}
        assert not [host for host in begun if host and inventory.hosts[host].closed]
        self.generations = now

    def teardown(self) -> None:
        """All hosts and the pool come back; then each VM is as its user wants it, and drained hosts are empty."""
        for host in HOSTS:
            self.cluster.boot(host)
        self.cluster.open_pool()
        for _ in range(3):
            self.cluster.settle(after_s=70)
        inventory = self.inventory
        takers = [room for room in host_capacities(inventory) if not room.closed]
        free_mib = max((room.memory_mib - room.memory_taken_mib for room in takers), default=0)
        for vm in inventory.vms.values():
            assert vm.spec is not None
            assert not vm.spec.deleted
            if not vm.spec.running:
                assert vm.owner is None or vm.owner.phase is Phase.STOPPED
            elif vm.owner is None or vm.owner.phase is Phase.WAITING:
                assert vm.spec.memory_mib > free_mib
            else:
                assert vm.owner.phase in (Phase.RUNNING, Phase.STOPPED, Phase.FAILED)
                if vm.owner.host and inventory.hosts[vm.owner.host].closed:
                    assert vm.spec.memory_mib > free_mib


class _Strict:
    """A log to which nothing may be reported."""

    def error(self, event: str, **facts: Any) -> None:
        raise AssertionError(f"{event}: {facts}")


@pytest.mark.slow
def test_invariants_hold_under_random_sequences_of_events(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconciler, "log", _Strict())
    run_state_machine_as_test(Events, settings=settings(max_examples=60, stateful_step_count=30, deadline=None))

"""The priority of guests, the memory reserve, and the agent's index of its own VMs."""

import os
from pathlib import Path
from types import SimpleNamespace

from host_rig import running

from plasmacloud.base.memory.oom_score import own_oom_score
from plasmacloud.base.process import ManagedProcess
from plasmacloud.vmc.controller.placement import Demand, HostCapacity, place
from plasmacloud.vmc.host.agent.local_vms import LocalVms
from plasmacloud.vmc.host.config import HostConfig, StoreConfig
from plasmacloud.vmc.host.keeper import priority
from plasmacloud.vmc.host.keeper.priority import rank_as_guest
from plasmacloud.vmc.host.memory_reserve import guest_memory
from plasmacloud.vmc.model.records import OWNERS, VMS, Owner, Phase, encode_record
from support.wait import wait_until


def test_a_guest_ranks_below_its_host(tmp_path):
    guest = ManagedProcess("guest", ["sleep", "600"], log_path=tmp_path / "log")
    with running(guest):
        rank_as_guest(guest.pid, "kvm")
        assert os.getpriority(os.PRIO_PROCESS, guest.pid) >= min(19, os.nice(0) + 10)
        assert int(Path(f"/proc/{guest.pid}/oom_score_adj").read_text()) >= min(1000, own_oom_score() + 200)
        if (autogroup := Path(f"/proc/{guest.pid}/autogroup")).exists():
            wait_until(lambda: "nice 10" in autogroup.read_text())


def test_an_emulated_guest_yields_the_cpu_only_during_a_boot_storm(tmp_path, monkeypatch):
    written = []
    monkeypatch.setattr(priority, "BOOT_S", 0)
    monkeypatch.setattr(priority, "_set_autogroup", lambda _descriptor, niceness: written.append(niceness))
    guest = ManagedProcess("guest", ["sleep", "600"], log_path=tmp_path / "log")
    with running(guest):
        rank_as_guest(guest.pid, "tcg", booting=2)
        rank_as_guest(guest.pid, "tcg", booting=3)
        wait_until(lambda: written == ([10, 0] if Path("/proc/self/autogroup").exists() else []))


def test_the_reserve_grows_with_the_host_and_its_vms():
    assert guest_memory(100_000, "fixed") == (100_000 - 1024, 0)
    assert guest_memory(1024, "scaled").memory_mib == 512
    host = HostCapacity(host="h1", cpus=64, **guest_memory(100_000, "scaled")._asdict())
    choices = place([Demand(vm=f"vm{number}", cpus=1, memory_mib=1024) for number in range(100)], [host])
    assert sum(bool(choice.host) for choice in choices.values()) == (100_000 - 1024 - 3000) // (1024 + 128)


def test_only_the_records_of_local_vms_wake_the_agent():
    def owner(**hosts):
        return SimpleNamespace(value=encode_record(Owner(uuid="u", generation=1, phase=Phase.RUNNING, **hosts)))

    owners = {"here": owner(host="h1"), "arriving": owner(host="h2", next_host="h1"), "foreign": owner(host="h2")}
    records = {OWNERS + vm: record for vm, record in owners.items()}
    local = LocalVms("h1", records)
    assert local.update(records, {})
    assert local.names == {"here", "arriving"}
    assert not local.update([OWNERS + "foreign", VMS + "foreign"], {})
    del records[OWNERS + "here"]
    assert local.update([OWNERS + "here"], {"here": "its guest must be killed"})
    assert local.names == {"arriving"}


def test_detected_totals_follow_the_machine_and_configured_ones_do_not(monkeypatch):
    monkeypatch.setattr("os.cpu_count", lambda: 8)
    monkeypatch.setattr("plasmacloud.vmc.host.config.physical_mib", lambda: 8192)
    given = {
        "name": "h1",
        "data_dir": "",
        "store": StoreConfig(endpoints=()),
        "console": "",
        "cpus": 2,
        "memory_mib": 512,
    }
    assert HostConfig(**given).totals() == (2, 512)
    assert HostConfig(**given, uses_all_cpus=True, memory_reserve="fixed").totals() == (8, 7168)

"""Named CPU models: the default, placement, and live migration between unlike hosts."""

import msgspec
import pytest
from vm_cluster import Cluster

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.controller.drain import plan_failover
from plasmacloud.vmc.controller.migration import incompatibility, transfer
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.cpu_models import check_model, cpu_option, default_model
from plasmacloud.vmc.model.devices import Devices
from plasmacloud.vmc.model.inventory import Host, InventoryReader
from plasmacloud.vmc.model.records import Departure, HostRecord, MigrationTarget, Owner, Phase

OLD = HostRecord(name="h", incarnation="1", boot_id="b", accelerator="kvm", qemu="7.2", cpus=4, memory_mib=1000)
HASWELL = msgspec.structs.replace(OLD, cpu="E5", cpu_vendor="GenuineIntel", cpu_models=("Haswell-v4", "Nehalem-v1"))
SKYLAKE = msgspec.structs.replace(HASWELL, cpu="Gold", cpu_models=("Skylake-Server-v4", *HASWELL.cpu_models))
EPYC = msgspec.structs.replace(OLD, cpu="EPYC", cpu_vendor="AuthenticAMD", cpu_models=("EPYC-v2", "Nehalem-v1"))


def test_the_default_is_the_best_model_that_all_hosts_provide() -> None:
    assert default_model([SKYLAKE, HASWELL]) == "Haswell-v4"
    assert default_model([SKYLAKE, HASWELL, EPYC]) == "Nehalem-v1"
    assert default_model([SKYLAKE, OLD]) == default_model([]) == ""


def test_the_default_has_the_shared_flags_that_its_model_lacks_and_ignores_emulating_hosts() -> None:
    older = msgspec.structs.replace(HASWELL, cpu_flags=("aes", "md-clear", "ssbd"), cpu_implied_flags=("aes",))
    newer = msgspec.structs.replace(SKYLAKE, cpu_flags=("aes", "avx512f", "md-clear"))
    emulating = msgspec.structs.replace(OLD, accelerator="tcg", cpu_models=("Nehalem-v1",))
    assert default_model([emulating, newer, older]) == "Haswell-v4,+md-clear"
    assert default_model([newer, older], with_flags=False) == default_model([newer, HASWELL]) == "Haswell-v4"
    assert default_model([emulating]) == "Nehalem-v1"
    assert check_model("haswell,+ssbd,+md-clear", [newer, older]) == "Haswell-v4,+md-clear,+ssbd"
    with pytest.raises(ConfigError, match="provides the CPU flag vmx"):
        check_model("Haswell,+vmx", [older])


def test_a_requested_model_is_checked() -> None:
    assert check_model("skylake-server", [HASWELL, SKYLAKE]) == "Skylake-Server-v4"
    assert check_model("Host", []) == "host"
    with pytest.raises(ConfigError, match="no host provides the CPU model 'EPYC'"):
        check_model("EPYC", [HASWELL])
    with pytest.raises(ConfigError, match="not a valid CPU model"):
        cpu_option("Haswell,+aes,enforce=off", "kvm")


@pytest.mark.parametrize(
    ("source", "target", "model", "problem"),
    [
        (SKYLAKE, HASWELL, "Haswell-v4", ""),
        (SKYLAKE, HASWELL, "Skylake-Server-v4", "does not provide the CPU model Skylake-Server-v4"),
        (SKYLAKE, HASWELL, "Haswell-v4,+md-clear", "does not provide the CPU flag md-clear"),
        (SKYLAKE, HASWELL, "host", "has a different CPU model than a"),
        (SKYLAKE, msgspec.structs.replace(HASWELL, cpu="Gold"), "", "has a different CPU model than a"),
        (SKYLAKE, EPYC, "Nehalem-v1", "has a CPU of AuthenticAMD, a one of GenuineIntel"),
    ],
)
def test_migration_compatibility_depends_on_the_cpu_model(
    source: HostRecord, target: HostRecord, model: str, problem: str
) -> None:
    assert incompatibility(Host(name="a", record=source), Host(name="b", record=target), model) == problem


def test_a_vm_runs_only_on_hosts_that_provide_its_model() -> None:
    cluster = Cluster()
    cluster.put(records.HOSTS + "h3", msgspec.structs.replace(SKYLAKE, name="h3"))
    cluster.launch("web", cpu_model="Haswell-v4")
    cluster.launch("db", cpu_model="EPYC-v2")
    cluster.settle()
    assert cluster.where() == {"db": "waiting", "web": "running h3"}
    assert cluster.owner("web").cpu_model == "Haswell-v4"
    assert cluster.owner("db").reason == "no available host provides the CPU model EPYC-v2"


def test_a_vm_runs_only_on_hosts_that_provide_its_devices() -> None:
    cluster, devices = Cluster(), Devices(tpm=True)
    cluster.launch("web", devices=devices)
    cluster.settle()
    assert cluster.owner("web").reason.startswith("no available host has its devices: h1 does not provide")
    cluster.put(records.HOSTS + "h3", msgspec.structs.replace(OLD, name="h3", features=tuple(devices.features)))
    cluster.settle()
    assert cluster.where() == {"web": "running h3"}


def test_a_vm_is_not_handed_over_to_a_target_that_has_failed() -> None:
    owner = Owner(uuid="u", generation=1, phase=Phase.MIGRATING, next_generation=2)
    sent = Departure(uuid="u", generation=2, host="h1", complete=True)
    assert not transfer(owner, MigrationTarget(uuid="u", generation=2, host="h2", problem="signal 9"), sent).complete


FLAGGED = "Skylake-Server-v4,+fb-clear,+md-clear"
NEWER = msgspec.structs.replace(SKYLAKE, cpu_flags=("md-clear",))


@pytest.mark.parametrize(
    ("model", "default", "survivor", "boots_with", "history"),
    [
        (FLAGGED, FLAGGED, NEWER, "Skylake-Server-v4,+md-clear", "without the CPU flag fb-clear"),
        (FLAGGED, None, NEWER, "Skylake-Server-v4,+md-clear", "without the CPU flag fb-clear"),
        (FLAGGED, FLAGGED, HASWELL, "Haswell-v4", "its host lacks Skylake-Server-v4"),
        (FLAGGED, FLAGGED, msgspec.structs.replace(HASWELL, accelerator="tcg"), "", ""),
        (FLAGGED, "", NEWER, "", ""),
        ("Skylake-Server-v4,+fb-clear", None, NEWER, "", ""),
    ],
)
def test_only_a_default_model_falls_back_in_a_failover_and_in_its_plan(model, default, survivor, boots_with, history):
    cluster = Cluster(2)
    cluster.put(records.HOSTS + "h1", msgspec.structs.replace(survivor, name="h1"))
    cluster.put(records.HOSTS + "h2", msgspec.structs.replace(SKYLAKE, name="h2", cpu_flags=("fb-clear", "md-clear")))
    cluster.launch("db", cpu_model=model, default_cpu_model=default)
    cluster.settle()
    assert bool(plan_failover(InventoryReader().read(cluster.store.view), "h2")["db"].host) == bool(boots_with)
    cluster.lose("h2")
    cluster.settle(1)
    owner = cluster.owner("db")
    assert (owner.host, owner.cpu_model) == (("h1", boots_with) if boots_with else ("h2", model))
    assert history in cluster.moves("db")[-1].cpu_fallback
    assert cluster.vm("db").spec.cpu_model == model

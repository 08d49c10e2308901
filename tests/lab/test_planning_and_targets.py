"""A run request becomes plans or a clear error."""

from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from plasmacloud.base.address import Address
from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.lab.commands import PRESET_NAMES, lab
from plasmacloud.cli.main import cli
from plasmacloud.lab.engine import target as targets_base
from plasmacloud.lab.engine.coverage import Coverage
from plasmacloud.lab.engine.plan import DEMO, FULL, PRESETS, QUICK, RESILIENCE
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.engine.target import NodeSpec
from plasmacloud.lab.planner import make_plans
from plasmacloud.lab.registry.scenarios import SCENARIOS
from plasmacloud.lab.registry.suites import SUITES
from plasmacloud.lab.registry.targets import TARGETS, find_target
from plasmacloud.lab.runner import prepare_directory
from plasmacloud.lab.scenarios import requirements as possible
from plasmacloud.lab.scenarios.storm.planned_schedule import schedule_of
from plasmacloud.lab.scenarios.storm.schedule import Kind
from plasmacloud.lab.targets import previous_release
from plasmacloud.lab.targets.canary.store import Store
from plasmacloud.lab.targets.election.val13.scenarios import Val13
from plasmacloud.lab.targets.etcd import target as etcd
from plasmacloud.lab.targets.vmc import scenarios as vms
from plasmacloud.lab.targets.vmc.linux import scenarios as linux_suites
from plasmacloud.lab.targets.vmc.scenarios import VmHostDeath


def request(**changes: object) -> RunRequest:
    base = RunRequest(
        scenarios=(),
        targets=("canary",),
        preset=FULL,
        trials=None,
        seed=1,
        nodes=3,
        clients=200,
        rate_per_s=800,
        op_timeout_ms=250,
        thresholds={},
    )
    return msgspec.structs.replace(base, **changes)


def causes(coverage):
    return {omission.name: omission.cause for omission in coverage.omitted}


def test_the_default_plan_has_all_scenarios_and_twenty_failover_trials(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(targets_base, "namespaces_problem", lambda: None)
    for name in ("syncs_problem", "small_disks_problem", "clocks_problem"):
        monkeypatch.setattr(possible, name, lambda: None)
    plans, coverage = make_plans(request())
    assert [plan.scenario for plan in plans] == [
        "cluster-formation",
        "write-replicate-commit",
        "leader-only-write",
        "leader-kill",
        "leader-term",
        "follower-kill",
        "power-loss",
        "quorum-loss",
        "pause",
        "partition",
        "flapping",
        "delay",
        "loss",
        "rate",
        "wan",
        "disk-full",
        "slow-disk",
        "fsync-error",
        "torn-write",
        "clock-jump",
        "cpu-starved",
        "memory-pressure",
        "restart-storm",
        "rolling-restart",
        "cluster-join",
        "quorum-recover",
        "membership-churn",
    ]
    trials = {plan.scenario: plan.trials for plan in plans}
    assert (trials["leader-kill"], trials["leader-term"], trials["cluster-formation"]) == (20, 20, 1)
    assert plans[0].hold_s == 30
    assert coverage == Coverage()


def test_an_upgrade_needs_a_target_with_a_release_and_the_release(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Without the Git history, the old release must be given as a program."""

    def planned(**changes: object):
        plans, coverage = make_plans(request(**changes))
        return [plan.scenario for plan in plans if plan.scenario == "rolling-upgrade"], coverage.omitted

    asked = {"scenarios": ("rolling-upgrade",), "targets": ("chainfire",)}
    with pytest.raises(ConfigError, match="cannot run on canary: the target has no earlier release"):
        planned(scenarios=("rolling-upgrade",))
    monkeypatch.setattr(previous_release, "_COMMIT", "0" * 40)
    found, (omission,) = planned(targets=("chainfire",))
    assert not found
    assert "the Git history of plasmacloud" in omission.cause
    assert "--released" in omission.remedy
    with pytest.raises(ConfigError, match="no release to upgrade from") as refused:
        planned(**asked)
    assert "pass --released with" in str(refused.value.hint)
    with pytest.raises(ConfigError, match="neither an executable nor a plasmacloud source directory"):
        planned(**asked, released=tmp_path)
    (tmp_path / "src/plasmacloud").mkdir(parents=True)
    (tmp_path / "src/plasmacloud/__main__.py").touch()
    assert planned(**asked, released=tmp_path) == (["rolling-upgrade"], [])
    assert f"PYTHONPATH={tmp_path}/src" in previous_release.released_command(tmp_path, tmp_path / "unused")


def test_trials_apply_to_scenarios_that_repeat_and_a_quick_run_says_that_it_is_short() -> None:
    plans, _ = make_plans(request(preset=QUICK, trials=3))
    assert {plan.scenario: plan.trials for plan in plans}["leader-kill"] == 3
    assert {plan.scenario: plan.trials for plan in plans}["cluster-formation"] == 1
    assert all("5 s instead of 30 s" in plan.shortened for plan in plans)


def test_the_minutes_of_a_storm_become_rounds_and_long_ones_write_more_slowly() -> None:
    (short,), _ = make_plans(request(scenarios=("storm",), minutes=5.0, clients=None))
    (long,), _ = make_plans(request(scenarios=("soak",), minutes=480.0, clients=None))
    assert (short.trials, short.rate_per_s) == (68, 800)
    assert (long.trials, long.rate_per_s) == (2828, 17)


def test_a_storm_says_when_no_network_can_be_cut(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(targets_base, "namespaces_problem", lambda: "there is no nft")
    (plan,), coverage = make_plans(request(scenarios=("storm",)))
    assert (
        causes(coverage)["canary/storm"]
        == "storm runs without network partitions: no network namespaces: there is no nft"
    )
    assert {fault.fault for fault in schedule_of(plan).faults} <= {Kind.KILL, Kind.RESTART, Kind.FREEZE}
    plans, coverage = make_plans(request())
    assert causes(coverage)["canary/partition"] == "no network namespaces: there is no nft"
    assert "partition" not in {plan.scenario for plan in plans}
    with pytest.raises(ConfigError, match="partition cannot run on canary: no network namespaces"):
        make_plans(request(scenarios=("partition",)))


def test_scenarios_that_the_machine_cannot_run_are_omitted_with_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(possible, "syncs_problem", lambda: "system calls cannot be supervised")
    plans, coverage = make_plans(request(targets=("canary",)))
    assert causes(coverage)["canary/fsync-error"] == "system calls cannot be supervised"
    assert {plan.scenario for plan in plans} & {"fsync-error", "torn-write", "cpu-starved"} == {"cpu-starved"}
    with pytest.raises(ConfigError, match="torn-write cannot run on canary: system calls"):
        make_plans(request(scenarios=("torn-write",)))


def test_the_demo_adds_the_comparison_when_etcd_is_there(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Val13, "missing", lambda self: "no PostgreSQL")
    monkeypatch.setattr(VmHostDeath, "missing", lambda self: "no QEMU")
    for target in TARGETS.values():
        monkeypatch.setattr(type(target), "missing", lambda self: None)
        monkeypatch.setattr(type(target), "version", lambda self: "1")
    plans, coverage = make_plans(request(targets=(), preset=DEMO))
    assert [plan.target for plan in plans] == ["chainfire"] * 7 + ["etcd", "etcd-tuned"]
    assert {plan.scenario for plan in plans[-2:]} == {"leader-kill"}
    assert [plan.reference for plan in plans] == [False] * 7 + [True] * 2
    for target in (etcd.Etcd, etcd.EtcdTuned):
        monkeypatch.setattr(target, "missing", lambda self: "not installed")
    plans, coverage = make_plans(request(targets=(), preset=DEMO))
    assert {plan.target for plan in plans} == {"chainfire"}
    no_etcd = [f"no comparison with {name}: not installed" for name in ("etcd", "etcd-tuned")]
    assert coverage.remarks == no_etcd
    assert causes(coverage) == {
        "vmc/vm-power-cut": "no QEMU",
        "vmc/vm-cable-replug": "no QEMU",
        f"{Val13.target}/val13": "no PostgreSQL",
    }


def test_vm_scenarios_run_first_and_name_a_missing_prerequisite(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr("plasmacloud.lab.targets.vmc.lifecycle.scenario._OVMF", (tmp_path,))
    monkeypatch.setattr("plasmacloud.lab.targets.vmc.linux.storage_scenarios.syncs_problem", lambda: None)
    monkeypatch.setattr(vms, "machines_problem", lambda: None)
    monkeypatch.setattr(vms, "find_qemu", lambda: ("QEMU 9", None))
    monkeypatch.setattr(linux_suites, "guest_problem", lambda: "no apt mirror")
    (first, *_), coverage = make_plans(request(targets=(), preset=DEMO))
    assert first.options["guest"] == "ticker"
    assert "vm-power-cut runs the ticker instead of Linux: no apt mirror" in causes(coverage).values()
    assert "runs the ticker instead of Linux" in first.shortened, "the evidence says so too"
    monkeypatch.setattr(linux_suites, "guest_problem", lambda: None)
    (first, *_), _ = make_plans(request(targets=(), preset=DEMO))
    assert first.options["guest"] == "linux"
    assert (first.target, first.scenario, first.trials) == ("vmc", "vm-power-cut", 2)
    plans, _ = make_plans(request(targets=("vmc",)))
    assert {plan.scenario: plan.trials for plan in plans} == {
        "vm-power-cut": 5,
        "vm-power-cut-one-link": 5,
        "vm-cable-replug": 3,
        "vm-switch-reboot": 6,
        "vm-neighbour-death": 4,
        "vm-power-cut-all": 4,
        "vm-migration-under-load": 5,
        "vm-host-death": 10,
        "vm-host-freeze": 5,
        "vm-host-cut-off": 5,
        "vm-qemu-kill": 5,
        "vm-agent-kill": 5,
        "vm-live-migration": 10,
        "vm-drain": 5,
        "vm-migration-faults": 14,
        "vm-store-lost": 3,
        "vm-control-plane-restart": 5,
        "vm-replica-failover": 5,
        "vm-three-machines": 10,
        "vm-storageless-migration": 4,
        "vm-shared-directory": 5,
        "vm-lifecycle": 12,
        "vm-storage-lost": 2,
        "vm-disk-error": 4,
        "vm-disk-hang": 4,
        "vm-disk-full": 2,
        "vm-two-disks-fail": 3,
        "vm-resync-interrupted": 4,
        "vm-disk-unmounted": 2,
        "vm-disk-trim": 2,
        "vm-live-restore": 1,
        "vm-undo": 3,
        "vm-disk-placement": 1,
        "vm-disk-storm": 10,
        "vm-zone-power-cut": 4,
        "vm-zone-link-cut": 2,
        "vm-witness-lost": 2,
        "vm-witness-leads": 1,
        "vm-host-isolated": 5,
        "vm-storage-cut-off": 3,
        "vm-keeper-kill": 5,
        "vm-keeper-freeze": 5,
        "service-restart": 6,
    }
    monkeypatch.setattr(vms, "find_qemu", lambda: ("", "no QEMU (install it)"))
    with pytest.raises(ConfigError, match=r"vm-host-death cannot run here: no QEMU \(install it\)"):
        make_plans(request(targets=(), scenarios=("vm-host-death",)))


def test_a_preset_may_name_its_scenarios_and_the_user_may_name_others() -> None:
    plans, _ = make_plans(request(preset=RESILIENCE))
    able = {name for name, each in SCENARIOS.items() if not each.upgrades and not each.watches}  # on the canary
    possible = [name for name in RESILIENCE.scenarios if name in able]
    assert [plan.scenario for plan in plans] == possible
    assert {plan.storm_s for plan in plans} == {RESILIENCE.storm_s}
    plans, _ = make_plans(request(preset=RESILIENCE, scenarios=("power-loss",)))
    assert [plan.scenario for plan in plans] == ["power-loss"]


def test_every_preset_names_scenarios_that_exist_and_is_a_flag() -> None:
    for preset in PRESETS.values():
        assert {*preset.scenarios, *preset.trials} <= SCENARIOS.keys() | SUITES.keys()
        assert {*preset.suites} <= SUITES.keys()
    assert set(PRESET_NAMES) == PRESETS.keys()


def test_user_thresholds_override_those_of_the_target(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(etcd.Etcd, "missing", lambda self: None)
    monkeypatch.setattr(etcd.Etcd, "version", lambda self: "1")
    name = "rto_max_election_timeouts"
    limits = [
        make_plans(request(scenarios=("pause",), targets=(target,), thresholds=given))[0][0].thresholds[name]
        for target, given in (("canary", {}), ("etcd", {}), ("etcd", {f"pause.{name}": 9}))
    ]
    assert limits == [2, 2.5, 9]


def test_the_client_count_follows_from_the_rate_and_the_timeout() -> None:
    plans, _ = make_plans(request(scenarios=("leader-kill", "pause"), clients=None, rate_per_s=2000, op_timeout_ms=100))
    assert {plan.clients for plan in plans} == {200}
    plans, _ = make_plans(request(clients=None, rate_per_s=10, op_timeout_ms=30))
    assert {plan.clients for plan in plans} == {1}


def test_a_threshold_can_be_changed_for_one_scenario() -> None:
    plans, _ = make_plans(request(thresholds={"leader-kill.rto_max_ms": 50}))
    limits = {plan.scenario: plan.thresholds.get("rto_max_ms") for plan in plans}
    assert limits["leader-kill"] == 50
    assert limits["leader-term"] == 1000


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"scenarios": ("leader-kil",)}, "unknown scenario 'leader-kil'"),
        ({"targets": ("redis",)}, "unknown target 'redis'"),
        ({"nodes": 4}, "4 nodes"),
        ({"clients": 10}, "10 clients cannot sustain 800 writes/s"),
        ({"thresholds": {"leader-kill.rto": 1}}, "unknown threshold 'leader-kill.rto'"),
    ],
)
def test_an_impossible_plan_is_refused_with_a_hint(changes: dict[str, object], message: str) -> None:
    with pytest.raises(ConfigError, match=message) as caught:
        make_plans(request(**changes))
    assert caught.value.hint


def test_a_target_that_is_not_installed_is_refused_with_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(etcd.Etcd, "missing", lambda self: "no etcd program in PATH")
    with pytest.raises(ConfigError, match="no etcd program in PATH"):
        make_plans(request(targets=("etcd",)))


def test_etcd_is_never_started_through_a_script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = tmp_path / "etcd"
    script.write_text("#!/bin/sh\nexec sleep 1\n")
    script.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    etcd.find_etcd.cache_clear()
    try:
        found = etcd.find_etcd()
        assert found != script
        assert found is None or found.read_bytes()[:4] == b"\x7fELF"
    finally:
        etcd.find_etcd.cache_clear()


@pytest.mark.parametrize("name", ["chainfire", "canary"])
def test_a_node_is_started_by_the_interpreter_itself_with_its_own_addresses(name: str, tmp_path: Path) -> None:
    cluster = [
        NodeSpec(f"n{i}", Address("127.0.0.1", 1000 + i), Address("127.0.0.1", 2000 + i), tmp_path / f"n{i}")
        for i in (1, 2, 3)
    ]
    argv = find_target(name).argv(cluster[1], cluster)
    assert "python" in Path(argv[0]).name
    assert str(tmp_path / "n2") in argv
    assert "127.0.0.1:1002" in argv
    assert any(word.startswith("n1=") and "n3=" in word for word in argv)


def test_the_canary_loses_writes_that_it_has_not_saved_yet(tmp_path: Path) -> None:
    store = Store(tmp_path / "items")
    store.put("a", "1")
    store.write_file()
    store.put("a", "2")
    store.put("b", "1")
    survived = Store(tmp_path / "items")
    assert {key: (item.value, item.version) for key, item in survived.items.items()} == {"a": ("1", 1)}
    assert store.items["a"].version == 2
    assert store.range("a", "b", 0)[1] == 1
    assert [item.key for item in store.range("a", "c", 1)[0]] == ["a"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["run", "--quick", "--preset", "demo"], "mutually exclusive"),
        (["run", "--trials", "0"], "0 is not in the range"),
        (["run", "--rate", "1"], "1 is not in the range"),
        (["run", "--preset", "fast"], "'fast' is not one of"),
        (["report", "/nonexistent"], "does not exist"),
    ],
)
def test_bad_flags_are_usage_errors(arguments: list[str], message: str) -> None:
    result = CliRunner().invoke(lab, arguments)
    assert result.exit_code == 2
    assert message in result.output


def test_out_must_be_empty_and_a_threshold_a_number(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()
    prepare_directory(tmp_path)  # the root of a fresh volume is empty
    (tmp_path / "old").touch()
    with pytest.raises(ConfigError, match="is not empty"):
        CliRunner().invoke(lab, ["run", "--target", "canary", "--out", str(tmp_path)], catch_exceptions=False)
    with pytest.raises(ConfigError, match="'fast' is not a number"):
        CliRunner().invoke(lab, ["run", "--threshold", "leader-kill.rto_max_ms=fast"], catch_exceptions=False)


def test_list_names_every_scenario_and_target() -> None:
    result = CliRunner().invoke(cli, ["lab", "list"])
    assert result.exit_code == 0
    for word in ("power-loss", "leader-only-write", "etcd-tuned", "canary", "rto_max_ms=5000"):
        assert word in result.output

"""Which tests belong to `./dev test`, to `./dev test --all` and to `./dev release-check`."""

import pytest

from runner.costs import Cost, module_of, read_costs

CHEAP = Cost(wall_s=6.0, cpu_s=2.0)
"""The most that a module of the default tier may cost. A new module counts as cheap until its cost is recorded."""

FAILOVERS = {
    "PlasmaVMC": ("tests/lab/targets/vmc/test_vm_failover.py::test_a_vm_restarts_on_another_host_after_a_power_cut"),
    "VM storage": (
        "tests/vmc/storage/test_replicated_pool.py::test_the_secondary_takes_over_when_the_primary_is_killed"
    ),
    "VM networks": ("tests/vmc/host/test_guest_network.py::test_guest_traffic_survives_crashes_of_the_hosts_processes"),
    "ChainFire": (
        "tests/chainfire/cluster/test_cluster.py::test_a_killed_leader_is_replaced_and_nothing_acknowledged_is_lost"
    ),
    "election": (
        "tests/election/test_election_processes.py::test_a_killed_leader_is_succeeded_at_once_under_the_next_epoch"
    ),
    "IAM": (
        "tests/iam/test_a_store_with_users.py::"
        "test_a_session_continues_on_another_identity_server_after_a_crash[chainfire]"
    ),
    "LightningStor": (
        "tests/lightningstor/test_s3_failover.py::test_objects_stay_readable_and_writable_after_a_server_is_killed"
    ),
    "FlareDB": ("tests/flaredb/test_region_failover.py::test_samples_survive_the_death_of_the_region_leader"),
    "lab": ("tests/lab/engine/test_lab_runs.py::test_chainfire_passes_the_leader_kill_scenario"),
}
"""The one failover with real processes that the default tier runs for each component."""

RELEASE_PARTS = ("versions", "scenarios", "third-party", "nested-kvm")


def costly_modules(limit=CHEAP):
    return {name for name, cost in read_costs().items() if cost.wall_s > limit.wall_s or cost.cpu_s > limit.cpu_s}


def is_default_tier(config):
    chosen = any(map(config.getoption, ("all", "quick", "release")))
    return not chosen and config.args_source is not pytest.Config.ArgsSource.ARGS


def _require_failovers(tests):
    modules = set(map(module_of, tests))
    if missing := [test for test in FAILOVERS.values() if module_of(test) in modules and test not in tests]:
        raise pytest.UsageError(f"tests/runner/tiers.py lists failovers that do not exist: {', '.join(missing)}")


class Tiers:
    def __init__(self, config):
        self._config = config
        self._costly = costly_modules() if is_default_tier(config) else set()
        self._unused = {config.rootpath / name for name in self._costly - set(map(module_of, FAILOVERS.values()))}

    def pytest_ignore_collect(self, collection_path):
        """Do not import a module of which no test will run, because every worker would pay for that."""
        return collection_path in self._unused or None

    def pytest_collection_modifyitems(self, config, items):
        if is_default_tier(config) and not (config.getoption("keyword") or config.getoption("markexpr")):
            _require_failovers({item.nodeid for item in items})
        config.hook.pytest_deselected(items=[item for item in items if not self._is_selected(item)])
        items[:] = filter(self._is_selected, items)

    def _is_selected(self, item):
        release = item.get_closest_marker("release")
        part = release.args[0] if release else None
        if release and part not in RELEASE_PARTS:
            raise pytest.UsageError(f"{item.nodeid} would never run: {part!r} is not one of {RELEASE_PARTS}")
        if part != self._config.getoption("release"):
            return False
        if not is_default_tier(self._config) or item.nodeid in FAILOVERS.values():
            return True
        return module_of(item.nodeid) not in self._costly and not item.get_closest_marker("extended")

"""The rules for the order of tests in a parallel run, which keep the cores busy and the clusters responsive.

Most cluster tests wait more than they compute, so there are more workers than cores. A worker runs one module at a
time, because the tests of a module share their servers. The longest module goes first, unless the modules that already
run are expected to leave too little CPU time for it.

On a slow machine, one worker per core already uses most of the CPU time. More would only make the servers wait for
each other, while their heartbeats and guests keep consuming it. So the further workers take the modules that mostly
wait, and start each one only when CPU time is spare.

The modules that start a whole cloud form one unit, so they run one after another. Such a cloud needs CPU time even
while it is idle, and two of them starve the other tests on a slow machine.

Tests that are marked ``computes`` have no deadlines of their own. They run at a low priority, on the CPU time that
the others leave: on every fourth worker from the start, and on all workers at the end.

The expected costs are in ``module_costs.json``, which ``./dev test --all --record-costs`` rewrites.
"""

from collections.abc import Iterable, Mapping

from runner.costs import Cost, module_of

_COMPUTING = (
    "tests/sim/",
    "tests/raft/",
    "tests/verify/",
    "tests/rpc/test_rpc_fuzz_corpus.py",
    "tests/chainfire/membership/test_discovery.py",
    "tests/chainfire/membership/test_membership_policy.py",
    "tests/chainfire/replica/test_proposals.py",
    "tests/raft_storage/test_install.py",
    "tests/raft_storage/test_wal_faults.py",
)
WHOLE_CLOUDS = "whole clouds"
_WHOLE_CLOUD_MODULES = (
    "tests/cli/up/test_up_everything.py",
    "tests/cli/up/test_up_vms.py",
    "tests/cluster/test_closed_cluster.py",
    "tests/cluster/test_restored_cloud.py",
    "tests/cluster/test_three_machines.py",
    "tests/cluster/test_upgrade_and_drill.py",
    "tests/cluster/test_whole_cloud.py",
    "tests/common/network_model/test_prismnet_hosts.py",
    "tests/console/test_daily_work.py",
    "tests/docs/test_tutorial.py",
    "tests/lab/targets/cluster_storm/test_cluster_storm_run.py",
    "tests/lab/targets/cluster_storm/test_cluster_year_run.py",
    "tests/lab/targets/test_cluster_runs.py",
    "tests/lab/targets/test_prismnet_runs.py",
    "tests/lab/targets/vmc/test_linux_runs.py",
    "tests/lab/targets/vmc/test_storage_runs.py",
    "tests/lab/targets/vmc/test_vm_failover.py",
    "tests/lab/targets/vmc/test_vm_runs.py",
)
_ARCHIVES = "tests/released/test_released.py"
_WAITING_ARCHIVES = ("derived", "backups", "jobs", "drives", "termination", "volumes", "chains")
"""These archives take half of their module's time and have no fixed addresses, so a second worker can open them."""
UNKNOWN = Cost(wall_s=10.0, cpu_s=3.0)


def unit_of(test: str) -> str:
    """Return the name of the group of tests that one worker runs together."""
    if module_of(test) == _ARCHIVES and test.removesuffix("]").rpartition("/")[2] in _WAITING_ARCHIVES:
        return f"{_ARCHIVES}::waiting"
    return WHOLE_CLOUDS if module_of(test) in _WHOLE_CLOUD_MODULES else module_of(test)


def cost_of(unit: str, costs: Mapping[str, Cost]) -> Cost:
    modules = _WHOLE_CLOUD_MODULES if unit == WHOLE_CLOUDS else (module_of(unit),)
    parts = [costs.get(module, UNKNOWN) for module in modules]
    return Cost(sum(part.wall_s for part in parts), sum(part.cpu_s for part in parts))


def computes(test: str) -> bool:
    """Return whether a test is a simulation, a model or a fuzzer, which pass however little CPU time they get."""
    return test.startswith(_COMPUTING) or module_of(test).endswith("_model.py")


def choose(waiting: Mapping[str, Cost], running: Iterable[Cost], cores: int) -> str:
    """Return the longest waiting module that fits beside the running ones, or else the one that needs the least CPU."""
    free = cores - sum(cost.cores for cost in running)
    fitting = [name for name, cost in waiting.items() if cost.cores <= free]
    if fitting:
        return max(fitting, key=lambda name: waiting[name].wall_s)
    return min(waiting, key=lambda name: waiting[name].cores)


def idlest(waiting: Mapping[str, Cost]) -> str:
    """Return the module that needs the smallest share of a core. The added second allows for the rounded costs."""
    return min(waiting, key=lambda name: (waiting[name].cpu_s + 1) / (waiting[name].wall_s + 1))

"""The steps of `./dev release-check`: their commands, which of them decide a release, and which need the machine."""

import itertools
import sys
from collections.abc import Mapping, Sequence

from tools.manual import figures
from tools.mutation.sites import KINDS
from tools.run_canary import MUST_FAIL

from plasmacloud.base.compiled import VARIABLE as COMPILED
from plasmacloud.lab.engine.plan import COMPLETE
from plasmacloud.lab.registry.scenarios import SCENARIOS
from plasmacloud.lab.registry.suites import SUITES

PARTS = {
    "versions": "the lowest allowed versions of the dependencies, and the newest Python",
    "compiled": "the mypyc build, which the servers of all other steps run",
    "mutation": "tests notice each removed sync, permission check and term, and the simulator finds planted bugs",
    "scenarios": "the end-to-end tests and model searches that do not fit into CI",
    "third-party": "long runs with other systems, OpenTofu and Ansible",
    "nested-kvm": "KVM, VFIO, LUKS, vhost-net, VLANs and OVN's kernel datapath, in an emulated machine",
    "package": "the manual on three systemd-nspawn machines with the Debian package (needs root)",
    "lab": "every scenario of the lab (needs an idle machine)",
    "figures": "rewrite the manual's results from the lab's measured scenarios, and measure its benchmarks again",
}
RUN_BY_TESTS = {
    "tests/lab/engine/test_lab_runs.py": (
        *("quorum-loss", "rolling-restart", "cluster-join", "watch-recovery", "lease-expiry"),
    ),
    "tests/lab/targets/service/test_service_faults.py": ("loss", "wan"),
    "tests/lab/targets/test_cluster_runs.py": ("cluster-shutdown", "disaster-recovery"),
    "tests/lab/targets/test_data_service_runs.py": ("s3-sigv4",),
    "tests/lab/targets/test_iam_runs.py": ("iam-asking-service",),
    "tests/lab/targets/test_kubernetes_suite.py": ("kubernetes",),
    "tests/lab/targets/test_prismnet_runs.py": ("prismnet-ovn-leader",),
    "tests/lab/targets/vmc/test_linux_runs.py": ("vm-power-cut-all",),
    "tests/lab/targets/vmc/test_storage_runs.py": ("vm-disk-full",),
    "tests/lab/targets/vmc/test_undo_run.py": ("vm-undo",),
    "tests/lab/targets/vmc/test_vm_failover.py": ("vm-host-death",),
    "tests/lab/targets/vmc/test_vm_runs.py": (
        *("vm-host-freeze", "vm-host-isolated", "vm-keeper-freeze", "vm-qemu-kill", "vm-drain"),
        *("vm-control-plane-restart", "vm-second-copy", "vm-store-lost", "service-restart"),
    ),
}
"""The scenarios that each test module runs with fewer trials, in CI or in the step ``scenarios/tests``."""
VARIANT_OF = {
    "soak": "storm",
    "cluster-storm-rbd": "cluster-storm",
    "cluster-upgrade-previous": "cluster-upgrade",
    "cluster-year-witness": "cluster-year",
    "kubernetes-etcd": "kubernetes",
    "patroni-etcd": "patroni",
}
"""The scenario that each of these repeats: for longer, in another layout, on Ceph or on etcd."""
COVERED = tuple(f"lab/{name}" for name in (*itertools.chain(*RUN_BY_TESTS.values()), *VARIANT_OF))
"""The steps that only repeat another check. `./dev soak` runs them, and the release check does if they are named."""
_CLIENTS = ("opentofu", "opentofu-example", "ansible", "ansible-modules", "packer")
MEASURED = (
    *("partial-failures", "cluster-storm", "cluster-upgrade", "cluster-year", "cluster-scale", "vm-why-slow"),
    *("vm-power-cut", "vm-power-cut-one-link", "vm-cable-replug", "vm-replica-failover"),
    *("vm-live-migration", "vm-migration-under-load", "vm-storageless-migration"),
    *("prismnet-migration", "prismnet-gateway", "s3-node-failure", "flaredb-node-failure"),
    *("leader-kill", "leader-term", "pause", "val13", "iam-failover"),
)
"""Scenarios that need both cores, or whose times the manual promises. The results page shows these."""
_TESTS = ("versions", "scenarios/tests", "third-party/tests", "nested-kvm")
"""These steps run pytest with two workers. Each worker starts its own clusters, so together they fill the machine."""
_BUILD = "compiled/build"
"""Servers use the compiled modules as soon as they exist. The package has them, so every run begins with them."""
_DEBIAN_PACKAGES = {
    "package": ("systemd-container", "debootstrap", "e2fsprogs"),
    "third-party/tests": ("mmdebstrap", "fdisk", "e2fsprogs", "dosfstools"),
    "third-party/opentofu-example": ("mmdebstrap", "fdisk", "e2fsprogs", "dosfstools"),
    "figures/disk": ("fio", "nbdkit"),
    "figures/features": ("restic", "prometheus"),
    "figures/growth": ("nbdkit", "libnbd-bin"),
    "figures/metrics": ("victoria-metrics",),
    "figures/metrics-churn": ("victoria-metrics",),
}
OUT = "--out={out}"
Steps = Mapping[str, Sequence[str]]


def all_steps() -> Steps:
    """Return the command of each step by its name, which is ``PART`` or ``PART/...``, in the order in which they run.

    The steps that share the machine come first, because they try most of the product in the least time. They stand
    together, because a step that runs alone leaves one core idle while it waits for the steps before it.
    """
    # Tests turn the compiled modules off unless the variable is set. An empty value means that servers use the build.
    tests = ("env", f"{COMPILED}=", sys.executable, "-m", "pytest", "--strict-skips", "--numprocesses=2")
    client = (sys.executable, "tests/vmc/ec2_clients_run.py")
    scenarios = _lab_steps()
    shared = {step: command for step, command in scenarios.items() if not _is_measured(step)}
    steps: dict[str, Sequence[str]] = {
        _BUILD: (sys.executable, "tools/compile_modules.py"),
        "package": ("./dev", "package", "test"),
        # The package fills both cores at times, so the lab's small scenarios run beside it.
        **{step: command for step, command in shared.items() if step.removeprefix("lab/") not in SUITES},
        **shared,
        **{f"third-party/{name}": (*client, name, OUT) for name in _CLIENTS},
        **{f"mutation/{kind}": (sys.executable, "-m", "tools.mutation", kind) for kind in KINDS},
        "mutation/storage": (sys.executable, "-m", "tools.mutation.planted"),
        **{step: (*tests, "--release", step.partition("/")[0]) for step in _TESTS},
        **{f"lab/{name}": scenarios[f"lab/{name}"] for name in MEASURED},
    }
    write = (sys.executable, "-m", "tools.manual.figures")
    steps["figures/results"] = (*write, "results", *(f"lab/{name}" for name in MEASURED))
    steps |= {f"figures/{name}": (*write, name) for name in figures.benchmark_commands()}
    return steps


def _lab_steps() -> Steps:
    lab = (sys.executable, "-m", "plasmacloud", "lab", "run", "--preset=complete", OUT)
    steps: dict[str, Sequence[str]] = {f"lab/{name}": (*lab, name) for name in (*SUITES, *SCENARIOS)}
    steps["lab/cluster-storm"] = (*lab, "--minutes=10", "cluster-storm")
    # The default limit leaves room for slower computers than the one on which releases are measured.
    steps["lab/vm-power-cut"] = (*lab, "--trials=5", "--threshold=vm-power-cut.running_p50_ms=4500", "vm-power-cut")
    steps["lab/vm-switch-reboot"] = (*lab, "--trials=3", "vm-switch-reboot")  # one for each duration
    canaries = (name for name, suite in SUITES.items() if suite.target in MUST_FAIL)
    steps |= {f"lab/{name}": (sys.executable, "tools/run_canary.py", *lab, name) for name in canaries}
    for target, names in COMPLETE.on_targets.items():
        general = (name for name in names if not SCENARIOS[name].only_on)
        steps |= {f"lab/{name}-on-{target}": (*lab, name, f"--target={target}") for name in general}
    return steps


def is_scenario(step: str) -> bool:
    return step.startswith("lab/")


def is_benchmark(step: str) -> bool:
    return step.startswith("figures/") and step != "figures/results"


def decides_a_release(step: str) -> bool:
    return step not in COVERED and not is_benchmark(step)


def _is_measured(step: str) -> bool:
    return step.removeprefix("lab/") in MEASURED


def runs_alone(step: str) -> bool:
    """Return whether no other step may run beside this one."""
    return step.startswith("figures/") or step in (_BUILD, *_TESTS) or _is_measured(step)


def select(steps: Steps, names: Sequence[str]) -> Steps:
    """Return the named steps and all steps of the named parts, or else those that decide a release.

    The compiled build is always selected. Raises `ValueError` for an unknown name.
    """
    if unknown := [name for name in names if name not in steps and name not in PARTS]:
        raise ValueError(f"there is no part or step {unknown[0]!r}; --list shows them")
    if not names:
        return {step: command for step, command in steps.items() if decides_a_release(step)}
    named = {step for step in steps if {step, step.split("/")[0]} & {*names}}
    return {step: command for step, command in steps.items() if step in (*named, _BUILD)}


def preparation(steps: Steps) -> list[str]:
    """Return the command that installs what the steps need."""
    return [".ci/prepare", *(package for step in steps for package in _DEBIAN_PACKAGES.get(step, ()))]

"""The steps of `./dev release-check`: their commands, which of them decide a release, and which need the machine."""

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
    "figures": "rewrite the manual's results from the lab part, and measure its benchmarks again",
}
_SIMULATED = (
    *("vm-host-cut-off", "vm-storage-cut-off", "vm-storage-lost", "vm-three-machines", "vm-power-cut-all"),
    *("vm-agent-kill", "vm-keeper-kill", "vm-neighbour-death", "vm-migration-faults", "cluster-ups"),
    *("vm-disk-error", "vm-disk-hang", "vm-disk-full", "vm-two-disks-fail", "vm-resync-interrupted", "vm-disk-storm"),
    *("flapping", "delay", "loss", "wan"),
)
"""Scenarios whose faults a simulator injects under the same code. The storms and the year add real processes."""
_TESTED = (
    *("vm-host-death", "vm-host-freeze", "vm-host-isolated", "vm-keeper-freeze", "vm-qemu-kill", "vm-drain"),
    *("vm-control-plane-restart", "vm-second-copy", "vm-replica-failover", "vm-store-lost"),
    *("vm-storageless-migration", "service-restart", "cluster-shutdown", "disaster-recovery", "prismnet-ovn-leader"),
    *("quorum-loss", "rolling-restart", "cluster-join", "watch-recovery", "lease-expiry"),
    *("s3-sigv4", "iam-asking-service", "kubernetes", "vm-undo"),
)
"""Scenarios that CI or the step ``scenarios/tests`` runs with fewer trials, and thus fewer variants of the fault."""
_REPEATED = (
    *("soak", "node-kill", "cluster-upgrade-previous", "cluster-acceptance"),
    *("vm-live-migration", "vm-migration-under-load", "vm-lifecycle", "vm-disk-trim", "vm-disk-placement"),
    *("cluster-scale", "cluster-year-witness", "vm-witness-lost"),
    *("cluster-storm-rbd", "vm-rbd-power-cut", "vm-rbd-host-freeze", "vm-rbd-migration", "vm-rbd-unfenced"),
    *("rolling-restart-on-lightningstor", "rolling-restart-on-flaredb", "kubernetes-etcd", "patroni-etcd"),
)
"""Scenarios that repeat what another step does: for longer, in another layout, on Ceph or on etcd."""
_CLIENTS = ("opentofu", "opentofu-example", "ansible", "ansible-modules", "packer")
_OF_TESTS_AND_OTHER_SYSTEMS = (
    *(f"mutation/{kind}" for kind in (*KINDS, "storage")),
    *(f"third-party/{name}" for name in ("tests", *_CLIENTS)),
    "nested-kvm",
)
"""Steps that judge our tests, or our compatibility with other software. Together they take hours."""
FOR_THE_SOAK = (
    *(f"lab/{name}" for name in (*_SIMULATED, *_TESTED, *_REPEATED)),
    "scenarios/lab-runs",
    *_OF_TESTS_AND_OTHER_SYSTEMS,
)
"""The steps that `./dev soak` runs instead of the release check."""
_LAB_RUNS = (
    *("tests/lab/targets/vmc/test_linux_runs.py", "tests/lab/targets/vmc/test_storage_runs.py"),
    *("tests/lab/targets/test_prismnet_runs.py", "tests/lab/targets/cluster_storm/test_cluster_full_run.py"),
    "tests/lab/scenarios/test_storm_runs.py",
)
"""Test modules that run scenarios of the lab part again, with fixed seeds."""
_MEASURED = (
    *("partial-failures", "cluster-storm", "cluster-upgrade", "cluster-year", "vm-why-slow"),
    *("vm-power-cut", "vm-power-cut-one-link", "vm-cable-replug", "leader-kill", "pause"),
)
"""Scenarios that need both cores, or whose times the README publishes."""
_BUILD = "compiled/build"
"""Servers use the compiled modules as soon as they exist. The package has them, so every run begins with them."""
_DEBIAN_PACKAGES = {
    "package": ("systemd-container", "debootstrap", "e2fsprogs"),
    "third-party/tests": ("mmdebstrap", "fdisk", "e2fsprogs", "dosfstools"),
    "third-party/opentofu-example": ("mmdebstrap", "fdisk", "e2fsprogs", "dosfstools"),
    "figures/disk": ("fio", "nbdkit"),
    "figures/growth": ("nbdkit", "libnbd-bin"),
    "figures/metrics": ("victoria-metrics",),
    "figures/metrics-churn": ("victoria-metrics",),
}
OUT = "--out={out}"
Steps = Mapping[str, Sequence[str]]


def all_steps() -> Steps:
    """Return the command of each step by its name, which is ``PART`` or ``PART/...``, in the order in which they run.

    The steps that share the machine come first, because they try most of the product in the least time. The package
    and the end-to-end tests each fill both cores at times, so the lab's small scenarios run between them.
    """
    # Tests turn the compiled modules off unless the variable is set. An empty value means that servers use the build.
    tests = ("env", f"{COMPILED}=", sys.executable, "-m", "pytest", "--strict-skips", "--numprocesses=2")
    client = (sys.executable, "tests/vmc/ec2_clients_run.py")
    scenarios = _lab_steps()
    shared = {step: command for step, command in scenarios.items() if not _is_measured(step)}
    steps: dict[str, Sequence[str]] = {
        _BUILD: (sys.executable, "tools/compile_modules.py"),
        "package": ("./dev", "package", "test"),
        "versions": (*tests, "--release", "versions"),
        **{step: command for step, command in shared.items() if step.removeprefix("lab/") not in SUITES},
        "scenarios/tests": (*tests, *(f"--ignore={path}" for path in _LAB_RUNS), "--release", "scenarios"),
        **shared,
        **{f"lab/{name}": scenarios[f"lab/{name}"] for name in _MEASURED},
        "scenarios/lab-runs": (*tests, *_LAB_RUNS, "--release", "scenarios"),
        "third-party/tests": (*tests, "--release", "third-party"),
        **{f"third-party/{name}": (*client, name, OUT) for name in _CLIENTS},
        **{f"mutation/{kind}": (sys.executable, "-m", "tools.mutation", kind) for kind in KINDS},
        "mutation/storage": (sys.executable, "-m", "tools.mutation.planted"),
        "nested-kvm": (*tests, "--release", "nested-kvm"),
    }
    write = (sys.executable, "-m", "tools.manual.figures")
    steps["figures/results"] = (*write, "results", *filter(decides_a_release, scenarios))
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
    return step not in FOR_THE_SOAK and not is_benchmark(step)


def _is_measured(step: str) -> bool:
    return step.removeprefix("lab/") in _MEASURED


def runs_alone(step: str) -> bool:
    """Return whether no other step may run beside this one."""
    return step.startswith("figures/") or step in (*FOR_THE_SOAK, _BUILD) or _is_measured(step)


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

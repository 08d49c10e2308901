"""The steps of `./dev release-check`: their commands, which of them decide a release, and which need the machine."""

import sys
from collections.abc import Mapping, Sequence

from tools.manual import figures
from tools.mutation.sites import KINDS
from tools.run_canary import MUST_FAIL

from plasmacloud.lab.engine.plan import COMPLETE
from plasmacloud.lab.registry.scenarios import SCENARIOS
from plasmacloud.lab.registry.suites import SUITES

PARTS = {
    "versions": "the lowest allowed versions of the dependencies, and the newest Python",
    "compiled": "the complete mypyc build, and clusters that run it",
    "mutation": "tests notice each removed sync and permission check, and the simulator finds planted storage bugs",
    "scenarios": "the end-to-end tests and model searches that do not fit into CI",
    "third-party": "long runs with other systems, OpenTofu and Ansible",
    "nested-kvm": "KVM, VFIO, LUKS, vhost-net, VLANs and OVN's kernel datapath, in an emulated machine",
    "package": "the manual on three systemd-nspawn machines with the Debian package (needs root)",
    "lab": "every scenario of the lab (needs an idle machine)",
    "figures": "rewrite the manual's results from the lab part, and measure its benchmarks again",
}
_SIMULATED = (
    *("vm-host-cut-off", "vm-host-isolated", "vm-storage-cut-off", "vm-storage-lost", "vm-three-machines"),
    *("vm-qemu-kill", "vm-agent-kill", "vm-keeper-freeze", "vm-control-plane-restart", "vm-neighbour-death"),
    *("vm-disk-error", "vm-disk-hang", "vm-two-disks-fail", "vm-resync-interrupted", "vm-disk-storm"),
)
"""Scenarios whose faults the simulator injects under the same code. The storm adds real processes to them."""
_REPEATED = (
    *("soak", "cluster-year-witness", "cluster-upgrade-previous", "cluster-storm-rbd", "cluster-overload"),
    *("kubernetes-etcd", "patroni-etcd"),
)
"""Scenarios that repeat another one for longer, in another layout or on etcd, or that repeat one of its parts."""
FOR_THE_SOAK = (
    *(f"lab/{name}" for name in (*_SIMULATED, *_REPEATED)),
    *("scenarios/lab-runs", "third-party/opentofu", "mutation/storage"),
)
"""The steps that `./dev soak` runs instead of the release check."""
_LAB_RUNS = (
    *("tests/lab/targets/vmc/test_linux_runs.py", "tests/lab/targets/vmc/test_storage_runs.py"),
    *("tests/lab/targets/test_prismnet_runs.py", "tests/lab/targets/cluster_storm/test_cluster_full_run.py"),
    "tests/lab/scenarios/test_storm_runs.py",
)
"""Test modules that run scenarios of the lab part again, with fixed seeds."""
_MEASURED = (
    *("cluster-storm", "cluster-year", "cluster-upgrade", "partial-failures", "cluster-scale"),
    *("vm-power-cut", "vm-power-cut-one-link", "vm-cable-replug", "vm-migration-under-load", "vm-live-migration"),
    *("vm-storageless-migration", "vm-replica-failover", "prismnet-migration", "prismnet-gateway"),
    *("leader-kill", "leader-term", "pause", "s3-node-failure", "flaredb-node-failure", "val13"),
)
"""Scenarios that need both cores, or whose times the manual publishes. Those that fail most often come first."""
_BUILD = "compiled/build"
"""Servers use the compiled modules as soon as they exist. The package has them, so the measured scenarios need them."""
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

    Among the steps that share the machine, the long ones come first, so that both lanes end together.
    """
    tests = (sys.executable, "-m", "pytest", "--strict-skips", "--numprocesses=2")
    client = (sys.executable, "tests/vmc/ec2_clients_run.py")
    scenarios = _lab_steps()
    steps: dict[str, Sequence[str]] = {
        _BUILD: (sys.executable, "tools/compile_modules.py"),
        **{f"lab/{name}": scenarios[f"lab/{name}"] for name in _MEASURED},
        "scenarios/tests": (*tests, *(f"--ignore={path}" for path in _LAB_RUNS), "--release", "scenarios"),
        "scenarios/lab-runs": (*tests, *_LAB_RUNS, "--release", "scenarios"),
        "package": ("./dev", "package", "test"),
        "third-party/tests": (*tests, "--release", "third-party"),
        **{f"mutation/{kind}": (sys.executable, "-m", "tools.mutation", kind) for kind in KINDS},
        "mutation/storage": (sys.executable, "-m", "tools.mutation.planted"),
        **{part: (*tests, "--release", part) for part in ("nested-kvm", "compiled", "versions")},
        **{
            f"third-party/{name}": (*client, name, OUT)
            for name in ("opentofu", "opentofu-example", "ansible", "ansible-modules", "packer")
        },
        **scenarios,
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
    steps["lab/vm-power-cut"] = (*lab, "--threshold=vm-power-cut.running_p50_ms=4500", "vm-power-cut")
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

    A measured scenario also selects the compiled build. Raises `ValueError` for an unknown name.
    """
    if unknown := [name for name in names if name not in steps and name not in PARTS]:
        raise ValueError(f"there is no part or step {unknown[0]!r}; --list shows them")
    if not names:
        return {step: command for step, command in steps.items() if decides_a_release(step)}
    named = {step for step in steps if {step, step.split("/")[0]} & {*names}}
    named |= {_BUILD} if any(map(_is_measured, named)) else set()
    return {step: command for step, command in steps.items() if step in named}


def preparation(steps: Steps) -> list[str]:
    """Return the command that installs what the steps need."""
    return [".ci/prepare", *(package for step in steps for package in _DEBIAN_PACKAGES.get(step, ()))]

"""Run the checks that are too long for CI. All of them must pass before a release.

Name parts (lab) or single steps (lab/vm-power-cut) to run only those. A failed step does not stop the others, and a
step that cannot run on this machine fails. With --resume, steps that have passed on the same sources are left out.

Exit status: 0 if all chosen steps have passed, 1 if one failed, 130 after Ctrl-C.
"""

import argparse
import hashlib
import os
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from tools.long_command import ROOT, interrupt_on_signals, run
from tools.manual import figures
from tools.mutation.sites import KINDS
from tools.other_load import VERDICT_ONLY, others_cpu_s, why_verdict_only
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
    "lab": "every scenario of the lab, with its time limits (needs an idle machine)",
    "figures": "rewrite the manual's results from the lab part, and measure its benchmarks again",
}
_DEBIAN_PACKAGES = {
    "package": ("systemd-container", "debootstrap", "e2fsprogs"),
    "third-party/tests": ("mmdebstrap", "fdisk", "e2fsprogs", "dosfstools"),
    "third-party/opentofu-example": ("mmdebstrap", "fdisk", "e2fsprogs", "dosfstools"),
    "figures/disk": ("fio", "nbdkit"),
    "figures/growth": ("nbdkit", "libnbd-bin"),
    "figures/metrics": ("victoria-metrics",),
    "figures/metrics-churn": ("victoria-metrics",),
}
_STEP_S = 3 * 3600.0
_OUT = "--out={out}"
Steps = Mapping[str, Sequence[str]]


def all_steps() -> Steps:
    """Return the command of each step by its name, which is ``PART`` or ``PART/...``."""
    tests = (sys.executable, "-m", "pytest", "--strict-skips", "--release")
    client = (sys.executable, "tests/vmc/ec2_clients_run.py")
    lab = (sys.executable, "-m", "plasmacloud", "lab", "run", "--preset=complete", _OUT)
    steps: dict[str, Sequence[str]] = {
        "versions": (*tests, "versions"),
        "compiled": (*tests, "compiled"),
        **{f"mutation/{kind}": (sys.executable, "-m", "tools.mutation", kind) for kind in KINDS},
        "mutation/storage": (sys.executable, "-m", "tools.mutation.planted"),
        "scenarios": (*tests, "scenarios"),
        "third-party/tests": (*tests, "third-party"),
        "third-party/opentofu": (*client, "opentofu", _OUT),
        "third-party/opentofu-example": (*client, "opentofu-example", _OUT),
        "third-party/ansible": (*client, "ansible", _OUT),
        "third-party/ansible-modules": (*client, "ansible-modules", _OUT),
        "third-party/packer": (*client, "packer", _OUT),
        "nested-kvm": (*tests, "nested-kvm"),
        "package": ("./dev", "package", "test"),
    }
    steps |= {f"lab/{name}": (*lab, name) for name in (*SUITES, *SCENARIOS)}
    # The default limit leaves room for slower computers than the one on which releases are measured.
    steps["lab/vm-power-cut"] = (*lab, "--threshold=vm-power-cut.running_p50_ms=4500", "vm-power-cut")
    canaries = (name for name, suite in SUITES.items() if suite.target in MUST_FAIL)
    steps |= {f"lab/{name}": (sys.executable, "tools/run_canary.py", *lab, name) for name in canaries}
    for target, names in COMPLETE.on_targets.items():
        general = (name for name in names if not SCENARIOS[name].only_on)
        steps |= {f"lab/{name}-on-{target}": (*lab, name, f"--target={target}") for name in general}
    write = (sys.executable, "-m", "tools.manual.figures")
    steps["figures/results"] = (*write, "results", *select(steps, ["lab"]))
    steps |= {f"figures/{name}": (*write, name) for name in figures.benchmark_commands()}
    return steps


def select(steps: Steps, names: Sequence[str]) -> Steps:
    """Return the named steps and those of the named parts, or all. Raises `ValueError` for an unknown name."""
    if unknown := [name for name in names if name not in steps and name not in PARTS]:
        raise ValueError(f"there is no part or step {unknown[0]!r}; --list shows them")
    return {step: command for step, command in steps.items() if not names or {step, step.split("/")[0]} & {*names}}


def preparation(steps: Steps) -> list[str]:
    """Return the command that installs what the steps need."""
    return [".ci/prepare", *(package for step in steps for package in _DEBIAN_PACKAGES.get(step, ()))]


def sources_digest(root: Path = ROOT) -> str:
    """Return a hash of all files that git does not ignore, including uncommitted changes, except the figures."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    listing = subprocess.run(command, cwd=root, stdout=subprocess.PIPE, text=True, check=True, timeout=60).stdout
    digest = hashlib.sha256()
    for name in sorted(listing.split("\0")):
        if (root / name).is_file() and root / name not in figures.OUTPUTS:
            digest.update(name.encode() + hashlib.sha256((root / name).read_bytes()).digest())
    return digest.hexdigest()


def state_of(step: str, out: Path, digest: str) -> str:
    """Describe the outcome of the step's last complete run."""
    record = out / step / "result"
    if not record.exists():
        return "not run"
    outcome, _, sources = record.read_text().partition(" ")
    return outcome if sources == digest else f"{outcome} on other sources"


def check(steps: Steps, out: Path, digest: str, *, resume: bool) -> bool:
    """Run the steps, record each outcome below ``out``, and return whether all have passed."""
    for number, (step, template) in enumerate(steps.items(), 1):
        if resume and state_of(step, out, digest) == "passed":
            continue
        shutil.rmtree(out / step, ignore_errors=True)
        (out / step).mkdir(parents=True)
        command = [word.format(out=out / step / "evidence") if word == _OUT else word for word in template]
        print(f"release-check: step {number} of {len(steps)}, {step}: {shlex.join(command)}", flush=True)
        started_s, others_s = time.monotonic(), others_cpu_s()
        outcome = "passed" if run(command, _STEP_S) else "FAILED"
        reason = why_verdict_only(others_cpu_s() - others_s, time.monotonic() - started_s, os.environ)
        if reason and step.startswith("lab/"):
            (out / step / VERDICT_ONLY).write_text(reason)
            print(f"release-check: the times of {step} will not be published, because {reason}", flush=True)
        elif reason and step.startswith("figures/") and step != "figures/results":
            outcome = "FAILED"
            print(f"release-check: do not commit the table of {step}, because {reason}", flush=True)
        (out / step / "result").write_text(f"{outcome} {digest}")
        print(f"release-check: {step} {outcome} after {time.monotonic() - started_s:.0f} s", flush=True)
    failed = [step for step in steps if state_of(step, out, digest) != "passed"]
    print(f"release-check: {len(steps) - len(failed)} of {len(steps)} steps have passed; the evidence is in {out}")
    if failed:
        print(f"release-check: repeat the failed steps with: ./dev release-check {' '.join(failed)}")
    return not failed


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="./dev release-check",
        description=__doc__,
        epilog="parts:\n" + "\n".join(f"  {name:12} {text}" for name, text in PARTS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="PART", help="a part or a step (default: all)")
    parser.add_argument("--resume", action="store_true", help="leave out the steps that have passed on these sources")
    parser.add_argument("--list", action="store_true", help="show the steps and their last outcomes, and run nothing")
    given = parser.parse_args()
    try:
        steps = select(all_steps(), given.names)
    except ValueError as error:
        parser.error(str(error))
    out, digest = ROOT / "build" / "release-check", sources_digest()
    if given.list:
        print("\n".join(f"{step:45} {state_of(step, out, digest)}" for step in steps))
        return 0
    interrupt_on_signals()
    try:
        return 0 if run(preparation(steps), _STEP_S) and check(steps, out, digest, resume=given.resume) else 1
    except KeyboardInterrupt:
        print(f"release-check: interrupted; continue with: ./dev release-check --resume {' '.join(given.names)}")
        return 130


if __name__ == "__main__":
    sys.exit(main())

"""The command line of `./dev package test`: prepares the files, and runs the steps in namespaces of their own."""

import argparse
import contextlib
import os
import platform
import shutil
import subprocess
import sys
import time
from pathlib import Path

from tools.package.acceptance.debian_root import debian_13_downloads, debian_root
from tools.package.acceptance.walkthrough import STEPS
from tools.package.debian_package import DEPENDS, OVN
from tools.package.programs import REPOSITORY, run, say

from plasmacloud.base.errors import PlasmaError
from plasmacloud.guests.linux.cache import ensure_image
from plasmacloud.guests.linux.recipes import DATABASE_GUEST, NETWORK_GUEST

_DEADLINE_S = 7200.0
_MARKER = "made-by-package-test"


def run_test(arguments: list[str]) -> None:
    """Run the test. Raises `PlasmaError` if it fails."""
    options = _parse(arguments)
    if os.geteuid() != 0:
        raise PlasmaError("systemd-nspawn needs root")
    if missing := [name for name in ("systemd-nspawn", "debootstrap", "ip", "mkfs.ext4") if not shutil.which(name)]:
        hint = "apt-get install systemd-container debootstrap iproute2 e2fsprogs"
        raise PlasmaError(f"cannot find {', '.join(missing)}", hint=hint)
    directory = options.directory.absolute()
    if directory.exists() and any(directory.iterdir()) and not (directory / _MARKER).exists():
        raise PlasmaError(f"{directory} has other files", hint="name a new or empty --directory")
    base = debian_root(REPOSITORY / "build" / "package" / "roots", (*DEPENDS, *OVN), options.mirror)
    if options.steps[0] == next(iter(STEPS)):
        _prepare(directory, options.package, options.upgrade_to)
    elif not (directory / _MARKER).exists():
        raise PlasmaError(f"{directory} has no machines to continue with", hint="begin with the step install")
    if "debian" in options.steps:
        shutil.copyfile(options.debian_13, directory / "share/debian-13.deb")
        shutil.copytree(debian_13_downloads(base), directory / "share/trixie", dirs_exist_ok=True)
    cgroups = _cgroups(f"plasma-package-test-{os.getpid()}")
    namespaces = ("unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child")
    steps = (sys.executable, "-m", "tools.package.acceptance.walkthrough", directory, base, ",".join(options.steps))
    process = subprocess.Popen([*namespaces, *steps, *cgroups], cwd=REPOSITORY, start_new_session=True)
    try:
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(_DEADLINE_S)
    finally:
        process.kill()
        process.wait()
        _remove_cgroups(cgroups)
    if process.returncode:
        hint = f"read a machine's log with: journalctl --directory {directory}/n1/changes/var/log/journal"
        raise PlasmaError("the test failed", hint=hint)
    if options.steps[-1] == next(reversed(STEPS)):
        shutil.rmtree(directory)


def _parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="./dev package test",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        description="Follow the manual with the Debian package on three systemd-nspawn machines, and print every "
        "command\nwith its output. The machines have no connection to any other network. This needs root and 8 GB of "
        "disk, or 14 GB with --debian-13.",
        epilog="steps:\n" + "\n".join(f"  {name:<9} {step.__doc__}" for name, step in STEPS.items()),
    )
    parser.add_argument("--package", type=Path, metavar="DEB", help="the package to install (default: build one)")
    parser.add_argument("--upgrade-to", type=Path, metavar="DEB", help="the package to upgrade to (default: build one)")
    parser.add_argument(
        "--debian-13", type=Path, metavar="DEB", help="the same version, built on Debian 13; adds the step debian"
    )
    parser.add_argument(
        "--steps",
        type=lambda text: text.split(","),
        metavar="STEP,…",
        help="run only these steps; without install, continue with the machines of the last run",
    )
    parser.add_argument(
        "--directory",
        type=Path,
        default=REPOSITORY / "build" / "package" / "machines",
        help="where the machines' disks are kept until the last step has passed",
    )
    parser.add_argument("--mirror", metavar="URL", help="the Debian mirror (default: that of debootstrap)")
    options = parser.parse_args(arguments)
    options.steps = options.steps or [name for name in STEPS if name != "debian" or options.debian_13]
    if "debian" in options.steps:
        if options.debian_13 is None or not options.debian_13.is_file():
            parser.error("the step debian needs a package file for --debian-13")
        if platform.freedesktop_os_release().get("VERSION_CODENAME") != "bookworm":
            parser.error("the step debian must be run on Debian 12")
    if unknown := [name for name in options.steps if name not in STEPS]:
        parser.error(f"unknown step {unknown[0]!r}; the steps are {', '.join(STEPS)}")
    return options


def _prepare(directory: Path, package: Path | None, upgrade: Path | None) -> None:
    """Start afresh, with the packages and the guests' images in the folder that all machines share."""
    shutil.rmtree(directory, ignore_errors=True)
    share = directory / "share"
    share.mkdir(parents=True)
    (directory / _MARKER).touch()
    for revision, (name, given) in enumerate((("old.deb", package), ("new.deb", upgrade)), 1):
        if given is None:
            say(f"building revision {revision} of the package")
            output = run(sys.executable, "-m", "tools.package", "--revision", str(revision), "--into", share)
            Path(output.splitlines()[-1]).rename(share / name)
        else:
            shutil.copyfile(given, share / name)
    for name, recipe in (("database.img", DATABASE_GUEST), ("web.img", NETWORK_GUEST)):
        shutil.copyfile(ensure_image(say, recipe=recipe), share / name)
    guest = ensure_image().parent  # The machines have no package mirror from which to build it.
    shutil.copytree(guest, share / "cache/plasmacloud/guests" / guest.name, symlinks=True)


def _cgroups(name: str) -> list[Path]:
    """Return a new cgroup below this process's own, in each hierarchy that systemd manages."""
    own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    mounts = [("", ""), ("unified", ""), ("systemd", "name=systemd")]
    found = [(Path("/sys/fs/cgroup", folder), hierarchy) for folder, hierarchy in mounts]
    return [
        mount / own[hierarchy].lstrip("/") / name for mount, hierarchy in found if (mount / "cgroup.procs").exists()
    ]


def _remove_cgroups(cgroups: list[Path]) -> None:
    """Remove the cgroups, which is possible once the kernel has ended the processes in them."""
    deadline = time.monotonic() + 30
    while any(cgroup.exists() for cgroup in cgroups) and time.monotonic() < deadline:
        for cgroup in cgroups:
            for folder, _, _ in os.walk(cgroup, topdown=False):
                with contextlib.suppress(OSError):
                    os.rmdir(folder)
        time.sleep(0.2)

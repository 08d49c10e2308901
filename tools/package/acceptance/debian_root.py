"""The root file system of the test machines: a minimal Debian with systemd, of the same release as this machine."""

import hashlib
import platform
import shutil
from collections.abc import Sequence
from pathlib import Path

from tools.package.programs import run, say

_SYSTEM = ("systemd", "systemd-sysv", "dbus")


def debian_root(cache: Path, packages: Sequence[str], mirror: str | None) -> Path:
    """Return a root that has ``packages`` and their dependencies, and nothing else. It is built once in ``cache``."""
    suite = platform.freedesktop_os_release()["VERSION_CODENAME"]
    root = cache / f"{suite}-{hashlib.sha256(' '.join(sorted(packages)).encode()).hexdigest()[:8]}"
    if root.exists():
        return root
    say(f"installing Debian {suite} into {root}; this is needed once and takes a few minutes")
    unfinished = root.with_suffix(".unfinished")
    shutil.rmtree(unfinished, ignore_errors=True)
    (unfinished / "etc/dpkg/dpkg.cfg.d").mkdir(parents=True)
    (unfinished / "etc/dpkg/dpkg.cfg.d/unsafe-io").write_text("force-unsafe-io\n")
    private = ("unshare", "--mount", "--pid", "--fork", "--kill-child")  # No mount or process can stay behind.
    run(*private, "debootstrap", "--variant=minbase", suite, unfinished, *([mirror] if mirror else []))
    no_services = unfinished / "usr/sbin/policy-rc.d"
    no_services.write_text("#!/bin/sh\nexit 101\n")
    no_services.chmod(0o755)
    script = (
        "mount -t proc proc /proc && apt-get update && DEBIAN_FRONTEND=noninteractive "
        f"apt-get install -y --no-install-recommends {' '.join([*_SYSTEM, *packages])} && apt-get clean"
    )
    run(*private, "chroot", unfinished, "sh", "-c", script)
    no_services.unlink()
    (unfinished / "etc/machine-id").write_text("")
    (unfinished / "etc/openvswitch/system-id.conf").unlink(missing_ok=True)
    unfinished.rename(root)
    return root

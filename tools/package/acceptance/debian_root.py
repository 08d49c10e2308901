"""The root file system of the test machines: a minimal Debian with systemd, of the same release as this machine."""

import hashlib
import platform
import shutil
from collections.abc import Sequence
from pathlib import Path

from tools.package.programs import run, say

_SYSTEM = ("systemd", "systemd-sysv", "dbus")
_NO_FSYNC = "eatmydata"
"""Runs apt without fsync. Even with force-unsafe-io, dpkg syncs its database several times for each package."""
_PRIVATE = ("unshare", "--mount", "--pid", "--fork", "--kill-child")  # No mount or process can stay behind.


def debian_root(cache: Path, packages: Sequence[str], mirror: str | None) -> Path:
    """Return a root that has ``packages`` and their dependencies, and nothing else. It is built once in ``cache``."""
    suite = platform.freedesktop_os_release()["VERSION_CODENAME"]
    names = " ".join(sorted([*_SYSTEM, _NO_FSYNC, *packages]))
    root = cache / f"{suite}-{hashlib.sha256(names.encode()).hexdigest()[:8]}"
    if root.exists():
        return root
    say(f"installing Debian {suite} into {root}; this is needed once and takes a few minutes")
    unfinished = root.with_suffix(".unfinished")
    shutil.rmtree(unfinished, ignore_errors=True)
    (unfinished / "etc/dpkg/dpkg.cfg.d").mkdir(parents=True)
    (unfinished / "etc/dpkg/dpkg.cfg.d/unsafe-io").write_text("force-unsafe-io\n")
    bootstrap = ("debootstrap", "--variant=minbase", f"--include={_NO_FSYNC}")
    run(*_PRIVATE, *bootstrap, suite, unfinished, *([mirror] if mirror else []))
    no_services = unfinished / "usr/sbin/policy-rc.d"
    no_services.write_text("#!/bin/sh\nexit 101\n")
    no_services.chmod(0o755)
    script = (
        "mount -t proc proc /proc && apt-get update && DEBIAN_FRONTEND=noninteractive "
        f"{_NO_FSYNC} apt-get install -y --no-install-recommends {names} && apt-get clean"
    )
    run(*_PRIVATE, "chroot", unfinished, "sh", "-c", script)
    no_services.unlink()
    (unfinished / "etc/machine-id").write_text("")
    (unfinished / "etc/openvswitch/system-id.conf").unlink(missing_ok=True)
    unfinished.rename(root)
    return root


def debian_13_downloads(root: Path) -> Path:
    """Return a folder with the sources, package lists and archives that apt needs to upgrade ``root`` to Debian 13."""
    downloads = root.with_name(f"{root.name}-to-trixie")
    if downloads.exists():
        return downloads
    say(f"downloading the upgrade to Debian 13 into {downloads}; this is needed once")
    unfinished = downloads.with_suffix(".unfinished")
    for folder in ("lists", "archives"):
        (unfinished / folder / "partial").mkdir(parents=True, exist_ok=True)
    (unfinished / "sources.list").write_text((root / "etc/apt/sources.list").read_text().replace("bookworm", "trixie"))
    places = "-o Dir::Etc::sourcelist=/mnt/sources.list -o Dir::State::lists=/mnt/lists -o Dir::Cache=/mnt"
    apt = f'chroot "$2" apt-get {places}'
    script = (
        f'mount --bind "$1" "$2/mnt" && {apt} update --error-on=any && '
        f"{apt} -y --download-only --no-install-recommends full-upgrade python3.13"
    )
    run(*_PRIVATE, "sh", "-c", script, "sh", unfinished, root)
    return unfinished.rename(downloads)

"""Builds the Debian package: a relocatable virtual environment, the `plasma` command and the systemd unit.

The package is for the Debian release on which it is built, because its binaries are for that release's Python.
"""

import fcntl
import hashlib
import os
import platform
import shutil
import sys
import tempfile
from pathlib import Path

from tools.package.programs import REPOSITORY, run, say

from plasmacloud import __version__
from plasmacloud.base.errors import PlasmaError
from plasmacloud.cluster import systemd
from plasmacloud.cluster.supervisor.releases import PACKAGED
from plasmacloud.operations.maintenance.installation import NAME_FILE

FILES = Path(__file__).with_name("debian")
PYTHON = Path(f"/usr/bin/python{sys.version_info.major}.{sys.version_info.minor}")
DEPENDS = (PYTHON.name, "libstdc++6", "ca-certificates", "iproute2", "nftables", "qemu-system-x86", "qemu-utils")
OVN = ("openvswitch-switch", "ovn-central", "ovn-host")
"""These are only suggested, because Debian starts their services, which must stay off."""
_SCRIPTS = ("postinst", "prerm", "postrm")


def check_builder() -> None:
    """Raise `PlasmaError` if this machine cannot build the package."""
    if shutil.which("dpkg-deb") is None:
        raise PlasmaError("the Debian package can be built only on Debian", hint="./dev package --wheel-only")
    if not PYTHON.exists():
        raise PlasmaError(
            f"the package uses the distribution's Python, but .venv has another version than that: {PYTHON.name}",
            hint="rm -r .venv; PYTHON=/usr/bin/python3 ./dev package",
        )


def package_version(revision: int) -> str:
    """Return a version such as ``0.3.0-1+deb12``, which sorts below the same build for the next Debian release."""
    system = platform.freedesktop_os_release()
    distribution = "deb" if system["ID"] == "debian" else system["ID"]
    return f"{__version__}-{revision}+{distribution}{system.get('VERSION_ID', '')}"


def build_package(directory: Path, wheel: Path, lock: str, revision: int, cache: Path) -> Path:
    """Write the package into ``directory``. ``cache`` keeps the installed dependencies for the next build."""
    with (cache / "lock").open("w") as turn:
        fcntl.flock(turn, fcntl.LOCK_EX)  # Another build would link the cached files while tar reads them.
        return _build_alone(directory, wheel, lock, package_version(revision), cache)


def _build_alone(directory: Path, wheel: Path, lock: str, version: str, cache: Path) -> Path:
    dependencies = _dependencies(lock, cache)
    with tempfile.TemporaryDirectory(prefix="unfinished-", dir=cache) as scratch:
        root = Path(scratch, "root")
        environment = root / PACKAGED.relative_to("/")
        shutil.copytree(dependencies, environment, symlinks=True, copy_function=os.link)
        _pip_install(environment, "--no-index", wheel)
        _make_relocatable(environment)
        digest = hashlib.sha256(wheel.read_bytes() + version.encode()).hexdigest()
        _write(environment / NAME_FILE, f"{__version__}-{digest[:12]}\n")
        run(environment / "bin" / "plasma", "flaredb", "serve", "--help")
        _write(
            root / "usr/share/bash-completion/completions/plasma", run(environment / "bin/plasma", "completion", "bash")
        )
        run(sys.executable, "-m", "tools.manual", root / "usr/share/doc/plasmacloud/docs")
        return assemble(root, version, directory)


def assemble(root: Path, version: str, directory: Path) -> Path:
    """Add the command, the unit and the control files to ``root``, and pack it into ``directory``."""
    _write(root / systemd.PACKAGED_COMMAND.lstrip("/"), (FILES / "plasma").read_text(), 0o755)
    _write(root / systemd.PACKAGED_UNIT.relative_to("/"), systemd.packaged_unit_text())
    _write(root / "usr/share/doc/plasmacloud/copyright", _copyright())
    files = sorted(file for file in root.rglob("*") if file.is_file() and not file.is_symlink())
    sums = (f"{hashlib.md5(file.read_bytes()).hexdigest()}  {file.relative_to(root)}\n" for file in files)
    _write(root / "DEBIAN/md5sums", "".join(sums))
    architecture = run("dpkg", "--print-architecture").strip()
    control = (FILES / "control").read_text()
    control = control.format(
        version=version,
        architecture=architecture,
        size_kib=sum(file.stat().st_size // 1024 + 1 for file in files),
        depends=", ".join([f"libc6 (>= {platform.libc_ver()[1]})", *DEPENDS]),
        suggests=", ".join(OVN),
    )
    _write(root / "DEBIAN/control", control)
    for script in _SCRIPTS:
        _write(root / "DEBIAN" / script, (FILES / script).read_text(), 0o755)
    package = directory / f"plasmacloud_{version}_{architecture}.deb"
    unfinished = package.with_suffix(".unfinished")
    run("dpkg-deb", "--root-owner-group", "-Zzstd", "-z3", "--build", root, unfinished)
    return unfinished.replace(package)


def _copyright() -> str:
    return f"""PlasmaCloud is licensed under the Apache License 2.0, which follows below.

This package also includes other works under their own licences, below {PACKAGED}/lib/*/site-packages:

- Python libraries, each with its licence in its *.dist-info folder.
- xterm.js and uPlot (MIT) and noVNC (MPL-2.0, parts MIT and BSD), with their licences in
  plasmacloud/console/web/vendor.

{(REPOSITORY / "LICENSE").read_text()}"""


def _dependencies(lock: str, cache: Path) -> Path:
    """Return a virtual environment without pip that has exactly the locked dependencies."""
    final = cache / f"dependencies-{PYTHON.name}-{hashlib.sha256(lock.encode()).hexdigest()[:12]}"
    if not final.exists():
        say(f"installing {lock.count('==')} locked dependencies; later builds reuse them")
        with tempfile.TemporaryDirectory(prefix="unfinished-", dir=cache) as scratch:
            environment, requirements = Path(scratch, "environment"), Path(scratch, "requirements.lock")
            requirements.write_text(lock)
            run(PYTHON, "-m", "venv", "--without-pip", environment)
            _pip_install(environment, "--require-hashes", "-r", requirements)
            for outdated in cache.glob(f"dependencies-{PYTHON.name}-*"):
                shutil.rmtree(outdated)
            environment.rename(final)
    return final


def _pip_install(environment: Path, *arguments: str | Path) -> None:
    pip = (sys.executable, "-m", "pip", "--disable-pip-version-check", "--python", environment / "bin" / "python")
    run(*pip, "install", "--no-deps", *arguments)


def _make_relocatable(environment: Path) -> None:
    """Replace what depends on the environment's path: its scripts and its configuration."""
    shutil.rmtree(environment / "bin")
    _write(environment / "bin" / "plasma", (FILES / "release-plasma").read_text(), 0o755)
    (environment / "bin" / "python").symlink_to(PYTHON)
    _write(environment / "pyvenv.cfg", f"home = {PYTHON.parent}\ninclude-system-site-packages = false\n")
    for origin in environment.glob("lib/*/site-packages/plasmacloud-*.dist-info/direct_url.json"):
        origin.unlink()


def _write(file: Path, text: str, mode: int = 0o644) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.unlink(missing_ok=True)  # It may be a hard link into the cache.
    file.write_text(text)
    file.chmod(mode)

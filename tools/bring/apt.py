"""Installs or unpacks packages from this machine's apt sources. Unpacking needs no root and no package lists."""

import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

_TIMEOUT_S: Final = 900
_KEYRING: Final = "/usr/share/keyrings/debian-archive-keyring.gpg"
_DEBIAN_SOURCE: Final = re.compile(r"^(\S+) (?:bullseye|bookworm|trixie|forky|sid|\w*stable|testing) main$", re.M)
_CONFIGURATION: Final = """
Dir::Cache "{work}";
Dir::Cache::pkgcache "pkgcache.bin";
Dir::Cache::srcpkgcache "";
APT::Sandbox::User "root";
Acquire::Languages "none";
Acquire::Retries "1";
#clear APT::Update::Pre-Invoke;
#clear APT::Update::Post-Invoke;
#clear APT::Update::Post-Invoke-Success;
"""


class FetchError(Exception):
    """A program could not be fetched."""


def run(*argv: str | Path, cwd: Path | None = None) -> str:
    """Run a program and return its output. Raises `FetchError`."""
    environment = {**os.environ, "LC_ALL": "C", "DEBIAN_FRONTEND": "noninteractive"}
    try:
        result = subprocess.run(argv, cwd=cwd, env=environment, input=b"", capture_output=True, timeout=_TIMEOUT_S)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise FetchError(f"cannot run {argv[0]}: {error}") from error
    if result.returncode:
        raise FetchError(f"{argv[0]} failed: {(result.stderr or result.stdout).decode(errors='replace').strip()}")
    return result.stdout.decode(errors="replace")


def install(packages: Sequence[str]) -> None:
    """Install packages system-wide, which only root may do. Raises `FetchError`."""
    command = ("apt-get", "install", "-y", "-qq", "--no-install-recommends", "--no-remove", *packages)
    try:
        run(*command)
    except FetchError:  # The package lists may be missing or outdated.
        run("apt-get", "update", "-qq")
        run(*command)


class Apt:
    """An apt whose state is in the scratch directory ``work``. Its methods raise `FetchError` or `OSError`."""

    def __init__(self, work: Path) -> None:
        self.work = work
        for directory in ("lists/partial", "archives/partial", "no-sources"):
            (work / directory).mkdir(parents=True)
        (work / "apt.conf").write_text(_CONFIGURATION.format(work=work))
        self._options = ["-c", str(work / "apt.conf")]
        self._has_own_lists = False

    def of_suite(self, suite: str) -> "Apt":
        """Return an apt for another Debian release, on the Debian mirror that this machine uses."""
        sources = self._apt("indextargets", "--no-release-info", "--format", "$(REPO_URI) $(RELEASE) $(COMPONENT)")
        if not (mirror := _DEBIAN_SOURCE.search(sources)):
            raise FetchError("apt is configured with no Debian mirror")
        other = Apt(self.work / suite)
        (other.work / "sources.list").write_text(f"deb [signed-by={_KEYRING}] {mirror[1]} {suite} main\n")
        other._options += ["-o", f"Dir::Etc::SourceList={other.work}/sources.list"]
        other._options += ["-o", f"Dir::Etc::SourceParts={other.work}/no-sources"]
        other._fetch_lists()
        return other

    def unpack(self, packages: Sequence[str], *, dependencies: str = ".*") -> Path:
        """Unpack packages, and those of their missing dependencies whose names match, and return the root directory.

        The next call reuses the directory, so the caller moves away what it needs.
        """
        try:
            archives = self._download(packages, dependencies)
        except FetchError:  # The machine's lists are missing, or name versions that the mirror no longer has.
            if self._has_own_lists:
                raise
            self._fetch_lists()
            archives = self._download(packages, dependencies)
        root = self._empty_directory("root")
        for archive in archives:
            run("dpkg-deb", "-x", archive, root)
        return root

    def _download(self, packages: Sequence[str], dependencies: str) -> list[Path]:
        names = set(packages)
        if dependencies:
            simulation = self._apt("install", "--simulate", "--no-install-recommends", *packages)
            missing = re.findall(r"^Inst (\S+)", simulation, re.M)
            names.update(name for name in missing if re.fullmatch(dependencies, name))
        directory = self._empty_directory("download")
        self._apt("download", "-qq", *sorted(names), cwd=directory)
        return sorted(directory.glob("*.deb"))

    def _fetch_lists(self) -> None:
        self._options += ["-o", f"Dir::State::Lists={self.work}/lists"]
        self._has_own_lists = True
        try:
            self._apt("update", "-qq", "-o", "APT::Update::Error-Mode=any")
        except FetchError:
            if not any(self.work.glob("lists/*_Packages*")):  # One broken source among several does no harm.
                raise

    def _apt(self, command: str, *arguments: str, cwd: Path | None = None) -> str:
        return run("apt-get", command, *self._options, *arguments, cwd=cwd)

    def _empty_directory(self, name: str) -> Path:
        shutil.rmtree(self.work / name, ignore_errors=True)
        (self.work / name).mkdir()
        return self.work / name

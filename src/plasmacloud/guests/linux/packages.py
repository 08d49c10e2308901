"""Downloads and unpacks Debian packages from this machine's apt sources, without root and without installing them."""

import os
import platform
import pwd
import re
import shutil
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import ConfigError
from plasmacloud.guests.linux.commands import run

_DOWNLOAD_S: Final = 900.0
_DEPENDENCY: Final = re.compile(r"\s+(?:\|?(?:Pre)?Depends: )?((?:z?lib|linux-image-)\S+)")
_CONFIGURATION: Final = """
Dir::Cache "{work}/cache";
Dir::Cache::pkgcache "pkgcache.bin";
Dir::Cache::srcpkgcache "";
APT::Sandbox::User "{user}";
Acquire::Retries "0";
Acquire::Languages "none";
Acquire::http::Timeout "10";
Acquire::https::Timeout "10";
#clear APT::Update::Pre-Invoke;
#clear APT::Update::Post-Invoke;
#clear APT::Update::Post-Invoke-Success;
"""


class Packages:
    """Downloads into the directory ``work``. Every method raises `ConfigError` when it fails."""

    def __init__(self, work: Path, progress: Callable[[str], None]) -> None:
        if platform.machine() != "x86_64" or not shutil.which("apt-get"):
            raise ConfigError("this machine is not a Debian system for amd64 with apt-get")
        self._work = work
        self._progress = progress
        self._dependencies: dict[str, list[str]] = {}
        for directory in ("cache/archives/partial", "lists/partial", "archives"):
            (work / directory).mkdir(parents=True)
        try:
            user = pwd.getpwuid(os.geteuid()).pw_name
        except KeyError:
            user = "root"  # The setting only matters to root, whose downloads would otherwise run as another user.
        (work / "apt.conf").write_text(_CONFIGURATION.format(work=work, user=user))
        self._options = ["-c", str(work / "apt.conf")]

    def download(self, names: Sequence[str]) -> None:
        """Download packages with their libraries. The machine's package lists are used if they are good enough."""
        try:
            self._download(names)
        except ConfigError:  # The lists are missing, or name versions that the mirror no longer has.
            self._progress("fetching Debian's package lists")
            self._options += ["-o", f"Dir::State::Lists={self._work / 'lists'}"]
            update = self._apt("apt-get", "update", "-qq", check=False)
            try:
                self._download(names)
            except ConfigError as error:
                if failed := re.search(r"(Failed to fetch|GPG error|(?<=E: )).+", update):
                    raise ConfigError(f"apt-get update failed: {failed[0]}") from error
                raise

    def unpack(self, names: Iterable[str], target: Path, *, without: Iterable[str] = ()) -> None:
        """Unpack downloaded packages and their libraries into ``target``."""
        for name in sorted(self._with_libraries(names) - set(without)):
            for archive in (self._work / "archives").glob(f"{name}_*.deb"):
                run(["dpkg-deb", "-x", archive, target], timeout_s=_DOWNLOAD_S)

    def _download(self, names: Sequence[str]) -> None:
        listing = self._apt("apt-cache", "depends", "--recurse", "--important", *names)
        self._dependencies = parse_dependencies(listing)
        if missing := [name for name in names if name not in self._dependencies]:
            raise ConfigError(f"the apt sources of this machine do not offer {', '.join(missing)}")
        wanted = sorted(self._with_libraries(names))
        self._progress(f"downloading {len(wanted)} Debian packages (about 40 MB)")
        self._apt("apt-get", "download", "-qq", *wanted)

    def _apt(self, program: str, *arguments: str, check: bool = True) -> str:
        """Run an apt program. Its temporary files go to the scratch directory, which is writable and later removed."""
        argv = [program, *self._options, *arguments]
        environment = {"TMPDIR": str(self._work)}
        return run(argv, cwd=self._work / "archives", env=environment, timeout_s=_DOWNLOAD_S, check=check).stdout

    def _with_libraries(self, names: Iterable[str]) -> set[str]:
        found: set[str] = set()
        pending = list(names)
        while pending:
            if (name := pending.pop()) not in found and name in self._dependencies:
                found.add(name)
                pending += self._dependencies[name]
        return found


def parse_dependencies(listing: str) -> dict[str, list[str]]:
    """Return the libraries and kernels that each package depends on, from the output of ``apt-cache depends``.

    Their names differ between Debian releases. Other dependencies are only needed to install a package.
    """
    dependencies: dict[str, list[str]] = {}
    current: list[str] = []
    for line in listing.splitlines():
        if not line.startswith(" "):
            current = dependencies.setdefault(line, [])
        elif match := _DEPENDENCY.fullmatch(line):
            current.append(match[1])
    return dependencies

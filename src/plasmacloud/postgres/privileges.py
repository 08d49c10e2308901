"""Dropping root privileges for PostgreSQL, which refuses to run as root.

The first choice is a user namespace in which root becomes an unprivileged user. No account is created, the files
still belong to root, root's directories stay readable, and nothing is left behind. If the kernel forbids namespaces,
the ``postgres`` account is used, provided that it can read the programs. Either way the program is exec'ed in place, so
the started PID is the server's and the kernel still kills it with its parent.
"""

import contextlib
import functools
import os
import pwd
import shutil
import subprocess
from pathlib import Path

import msgspec

from plasmacloud.postgres.binaries import Binaries, find_binaries
from plasmacloud.postgres.errors import PostgresUnavailable

ACCOUNT = "postgres"
_TIMEOUT_S = 10.0


def _existing_uid() -> int:
    """Return the uid of any account but root. initdb refuses to run under a uid that has no entry in passwd(5)."""
    for uid in (1000, 1, 65534):
        with contextlib.suppress(KeyError):
            return pwd.getpwuid(uid).pw_uid
    return 1000


UID = _existing_uid()
NAMESPACE = ("unshare", "--user", f"--map-user={UID}", f"--map-group={UID}", "--")


class Confinement(msgspec.Struct, frozen=True):
    """How to run PostgreSQL's programs without root.

    ``prefix`` precedes each command. ``owner`` is the uid and gid that must own the directories, or None for the
    current user.
    """

    prefix: tuple[str, ...]
    owner: tuple[int, int] | None
    describe: str

    def hand_over(self, path: Path) -> None:
        """Give a file or directory to the user that the server runs as."""
        if self.owner is not None:
            os.chown(path, *self.owner)


def find_usable(directory: Path | None = None) -> Binaries:
    """Return an installation that the current user can run; the wheel may be readable only by root."""
    return find_binaries(directory, suits=confinement)


def confinement(binaries: Binaries) -> Confinement:
    """Return how to run these binaries. Raises `PostgresUnavailable` if root cannot drop its privileges."""
    return _choose(binaries.directory, os.geteuid())


@functools.lru_cache
def _choose(directory: Path, euid: int) -> Confinement:
    if euid != 0:
        return Confinement((), None, f"as user {euid}")
    version = str(directory / "postgres"), "--version"
    problems: list[str] = []
    for candidate in (_namespace(), _account()):
        problem = _try(candidate, version) if isinstance(candidate, Confinement) else candidate
        if problem is None:
            assert isinstance(candidate, Confinement)
            return candidate
        problems.append(problem)
    raise PostgresUnavailable(
        f"PostgreSQL does not run as root, and privileges cannot be dropped here: {'; '.join(problems)}",
        hint="allow user namespaces, or install Debian's package postgresql, or run as another user",
    )


def _namespace() -> Confinement | str:
    if shutil.which("unshare") is None:
        return "`unshare` is not installed"
    return Confinement(NAMESPACE, None, f"as user {UID} of a user namespace")


def _account() -> Confinement | str:
    if shutil.which("setpriv") is None:
        return "`setpriv` is not installed"
    try:
        entry = pwd.getpwnam(ACCOUNT)
    except KeyError:
        return f"there is no account {ACCOUNT}"
    prefix = (
        "setpriv",
        f"--reuid={entry.pw_uid}",
        f"--regid={entry.pw_gid}",
        "--clear-groups",
        "--pdeathsig=KILL",  # changing the user clears the parent-death signal
        "--",
    )
    return Confinement(prefix, (entry.pw_uid, entry.pw_gid), f"as the account {ACCOUNT}")


def _try(candidate: Confinement, command: tuple[str, ...]) -> str | None:
    """Return why the candidate does not work, or None if it does."""
    try:
        done = subprocess.run([*candidate.prefix, *command], capture_output=True, text=True, timeout=_TIMEOUT_S)
    except (OSError, subprocess.SubprocessError) as error:
        return f"{candidate.describe}: {error}"
    if done.returncode == 0:
        return None
    said = done.stderr.strip().splitlines()
    return f"{candidate.describe}: {said[-1] if said else f'exit status {done.returncode}'}"


def reachable(how: Confinement, directory: Path) -> bool:
    """Return whether a program run with this confinement can enter the directory."""
    if how.owner is None:
        return True
    return _try(how, ("test", "-x", str(directory))) is None

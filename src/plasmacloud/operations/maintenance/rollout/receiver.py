"""The program that `plasma cluster upgrade` sends to each machine, which need not have the new release yet.

The system's Python runs it, so it imports only the standard library. `_INSTALL` runs in the machine's present release,
and may use only what the previous release has. Arguments: the configuration file, the machine's name, the digest
of the caller's key, and either ``stage SOURCE SHA256`` or ``switch ENVIRONMENT FLAG...``.
"""

import fcntl
import hashlib
import os
import shutil
import socket
import subprocess
import sys
import time
import tomllib
from pathlib import Path

_INSTALL = """
import json, sys
from pathlib import Path
from plasmacloud.base.errors import PlasmaError
from plasmacloud.cluster.supervisor.releases import accepted_release, check_release, read_version
from plasmacloud.operations.maintenance.installation import install
source, data, config = map(Path, sys.argv[1:])
try:
    check_release(release := install(source, data / "releases"), config)
    print(json.dumps([release.environment, read_version(release), release == accepted_release(data / "server")]))
except PlasmaError as error:
    sys.exit(str(error))
"""
_POLL_S = 0.2


def _stage(data: Path, config: str, source: str, digest: str) -> int:
    """Install and check a release. With a digest, it is a file that arrives on standard input."""
    incoming = data / "server" / "incoming"
    try:
        if digest:
            incoming.mkdir(exist_ok=True)
            with (copy := incoming / Path(source).name).open("w+b") as file:
                shutil.copyfileobj(sys.stdin.buffer, file)
                file.seek(0)
                if hashlib.file_digest(file, "sha256").hexdigest() != digest:
                    sys.exit(f"the copy of {copy.name} has the wrong SHA-256 checksum")
            source = str(copy)
        return subprocess.call([_present_python(data / "server"), "-c", _INSTALL, source, data, config])
    finally:
        shutil.rmtree(incoming, ignore_errors=True)


def _present_python(run_dir: Path) -> str:
    """Return the interpreter of the machine API. The PID in its lock file is valid only while the lock is held."""
    with (run_dir / "cluster.lock").open() as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return Path(f"/proc/{int(lock.read())}/cmdline").read_text().partition("\0")[0]
    sys.exit("`plasma server` is not running")


def _switch(data: Path, config: str, environment: str, *flags: str) -> int:
    """Run the new release's `upgrade-machine`, and relay its output. It continues if the connection breaks."""
    command = [f"{environment}/bin/python", "-m", "plasmacloud", "cluster", "upgrade-machine"]
    argv = [*command, "--to", environment, "--config", config]
    with (path := data / "server" / "upgrade.log").open("ab") as log, path.open("rb") as output:
        try:
            fcntl.flock(log, fcntl.LOCK_EX | fcntl.LOCK_NB)  # The child inherits the lock.
        except BlockingIOError:
            sys.exit(f"an earlier upgrade is still running; see {path}")
        log.truncate(0)
        child = subprocess.Popen(
            [*argv, *flags], stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
        )
        while True:
            status = child.poll()
            sys.stdout.buffer.write(output.read())
            sys.stdout.flush()
            if status is not None:
                return status
            time.sleep(_POLL_S)


def _main(config: str, name: str, caller: str, step: str, *arguments: str) -> int:
    config = os.environ.get("PLASMA_SERVER_CONFIG", config)
    settings = tomllib.loads(Path(config).read_text(encoding="utf-8-sig"))
    if (own := settings.get("name", socket.gethostname().partition(".")[0])) != name:
        sys.exit(f"the login has reached {own} instead of {name}")
    roster = Path(settings.get("pki", "/"), f"{own}.machines")
    if roster.exists() and caller not in roster.read_text().split():
        sys.exit("the login has reached a machine of another cluster")
    os.chdir("/")  # Python would import modules from the working directory.
    os.umask(0o022)
    data = Path(settings.get("data-dir", "/var/lib/plasma"))
    return _stage(data, config, *arguments) if step == "stage" else _switch(data, config, *arguments)


if __name__ == "__main__":
    try:
        sys.exit(_main(*sys.argv[1:]))
    except (OSError, ValueError) as error:
        sys.exit(str(error))

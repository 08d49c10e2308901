"""A small real Ceph cluster with cephx, for the lab and the tests: one monitor, and one OSD that stores in memory.

It stands for an operator's existing cluster, so it can be frozen but never loses power. Without a manager, it reports
no capacity and no usage.
"""

import base64
import secrets
import shutil
import signal
import struct
import subprocess
import uuid
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.base.system_tools import environment
from plasmacloud.sandbox.network.base import LOOPBACK
from plasmacloud.sandbox.network.machines import Machines

POOL: Final = "vms"
_TIMEOUT_S: Final = 120.0
_PROGRAMS: Final = ("ceph", "ceph-mon", "ceph-osd", "rbd")
_ALLOW_ALL: Final = dict.fromkeys(("mon", "osd", "mgr"), "allow *")
_POOL_MONITOR_CAPS: Final = "allow r, allow command 'osd blocklist', allow service auth rwx"
_CLIENT_CONFIG: Final = """[global]
fsid = {fsid}
mon_host = [v2:{monitor}]
"""
_DAEMON_CONFIG: Final = """public addr = {address}
cluster addr = {address}
keyring = {directory}/daemons.keyring
run dir = {directory}
crash dir = {directory}
admin socket =
log file =
ms bind msgr1 = false
ms async op threads = 1
auth allow insecure global id reclaim = false
mon cluster log file = {directory}/cluster.log
mon data = {directory}/mon
mon data avail crit = 0
mon data avail warn = 0
mon mgr mkfs grace = 31536000
mon warn on msgr2 not enabled = false
mon warn on pool no redundancy = false
osd data = {directory}/osd
osd objectstore = memstore
memstore device bytes = 17179869184
osd erasure code plugins =
osd open classes on start = false
osd class update on start = false
osd enable op tracker = false
osd op queue = wpq
osd op num shards = 1
osd op num threads per shard = 1
osd pool default size = 1
# A lone OSD may never serve again once its read lease has expired in a freeze. This lease lasts for a day.
osd pool default read lease ratio = 4320
osd pool default pg autoscale mode = off
osd crush chooseleaf type = 0
[mon]
public addr = v2:{monitor}
"""
_QUICK_COMMITS: Final = "paxos propose interval = 0.02\npaxos min wait = 0.005\n"


def ceph_problem() -> str | None:
    """Return why Ceph cannot run here, or None if it can."""
    if all(shutil.which(name, path=environment()["PATH"]) for name in _PROGRAMS):
        return None
    return "there is no Ceph (on Debian: apt-get install ceph-mon ceph-osd qemu-block-extra)"


class LocalCeph:
    """A cluster with the RBD pool `POOL`. Clients need `config` and `keyring`, which holds ``client.admin``.

    The daemons listen on ``address``. They and all commands run through the wrapper ``inside``. With
    ``quick_commits``, the monitor does not batch changes for a second, so a fence is faster than on a real cluster.
    """

    pool: Final = POOL

    def __init__(
        self, directory: Path, *, address: str = LOOPBACK, inside: Sequence[str] = (), quick_commits: bool = False
    ) -> None:
        self.directory = directory
        self.config = directory / "ceph.conf"
        self.keyring = directory / "ceph.client.admin.keyring"
        self.monitor = f"{address}:{free_ports(1)[0]}"
        self.daemons: list[ManagedProcess] = []
        self._address, self._inside, self._quick_commits = address, tuple(inside), quick_commits
        self._daemon_config = directory / "daemons.conf"
        self._environment = {name: value for name, value in environment().items() if not name.startswith("CEPH_")}

    @classmethod
    def on(cls, machines: Machines, name: str, directory: Path) -> "LocalCeph":
        """Return a cluster on a simulated machine that is running."""
        return cls(directory, address=machines.address(name), inside=machines.inside(name))

    def start(self) -> None:
        """Create the cluster and wait until its pool accepts writes. Raises `ConfigError`.

        Call this on the main thread, because children die with their thread.
        """
        if (problem := ceph_problem()) is not None:
            raise ConfigError(problem)
        self._write_files()
        osd = str(uuid.uuid4())
        try:
            self._run("ceph-mon", "-c", self._daemon_config, "-i", "a", "--mkfs")
            self._start("mon", "a")
            self.run("ceph", stdin=f"osd create {osd}\nosd pool create {POOL} 1\n")
            self._run("ceph-osd", "-c", self._daemon_config, "-i", "0", "--mkfs", "--osd-uuid", osd)
            self._start("osd", "0")
            self.run("rbd", "pool", "init", POOL)
        except BaseException:
            self.close()
            raise

    def run(self, program: str, *arguments: str | Path, stdin: str = "") -> str:
        """Run ``ceph``, ``rbd`` or ``rados`` as the administrator, and return its output. Raises `ConfigError`."""
        return self._run(program, "-c", self.config, "--keyring", self.keyring, *arguments, stdin=stdin)

    def add_user(self, name: str, **capabilities: str) -> Path:
        """Create ``client.NAME`` with capabilities such as ``mon="profile rbd"``, and return its keyring."""
        keyring = self.directory / f"ceph.client.{name}.keyring"
        _write_secret(keyring, _keyring_entry(f"client.{name}", capabilities))
        self.run("ceph", "auth", "import", "-i", keyring)
        return keyring

    def pool_add_command(self, name: str) -> tuple[str | Path, ...]:
        """Create a user with the capabilities that the manual lists, and return the `plasma` command that uses it."""
        if not (keyring := self.directory / "ceph.client.plasma.keyring").exists():
            self.add_user("plasma", mon=_POOL_MONITOR_CAPS, osd=f"profile rbd pool={POOL}")
        return "pool", "add", name, "--ceph-conf", self.config, "--keyring", keyring, "--ceph-pool", POOL

    def freeze(self) -> None:
        """Stop the daemons from answering until `thaw`. On a simulated machine, freeze that machine instead."""
        assert not self._inside, "a wrapper cannot forward SIGSTOP"
        for daemon in self.daemons:
            daemon.signal(signal.SIGSTOP)

    def thaw(self) -> None:
        for daemon in self.daemons:
            daemon.signal(signal.SIGCONT)

    def close(self) -> None:
        """Kill the daemons, which discards all data."""
        while self.daemons:
            self.daemons.pop().kill()

    def _write_files(self) -> None:
        (self.directory / "osd").mkdir(parents=True)
        client = _CLIENT_CONFIG.format(fsid=uuid.uuid4(), monitor=self.monitor)
        daemons = _DAEMON_CONFIG.format(address=self._address, monitor=self.monitor, directory=self.directory)
        self.config.write_text(client)
        self._daemon_config.write_text(client + daemons + (_QUICK_COMMITS if self._quick_commits else ""))
        entries = [_keyring_entry(name, _ALLOW_ALL) for name in ("client.admin", "mon.", "osd.0")]
        _write_secret(self.keyring, entries[0])
        _write_secret(self.directory / "daemons.keyring", "".join(entries))

    def _start(self, kind: str, name: str) -> None:
        argv = [*self._inside, f"ceph-{kind}", "-c", str(self._daemon_config), "-i", name, "-d"]
        log = self.directory / f"ceph-{kind}.log"
        self.daemons.append(ManagedProcess(f"ceph-{kind}", argv, log_path=log, env=self._environment))
        self.daemons[-1].start()

    def _run(self, *command: str | Path, stdin: str = "") -> str:
        argv, hint = [*self._inside, *command], f"see the logs in {self.directory}"
        try:
            result = subprocess.run(
                argv, input=stdin, capture_output=True, text=True, timeout=_TIMEOUT_S, env=self._environment
            )
        except subprocess.TimeoutExpired:
            raise ConfigError(f"`{command[0]}` did not finish within {_TIMEOUT_S:g} s", hint=hint) from None
        if result.returncode:
            raise ConfigError(f"`{command[0]}` failed: {result.stderr.strip()[-500:]}", hint=hint)
        return result.stdout


def _keyring_entry(name: str, capabilities: Mapping[str, str]) -> str:
    """Return a keyring section with a new key, whose header holds its type (AES), creation time and length."""
    key = base64.b64encode(struct.pack("<HIIH", 1, 0, 0, 16) + secrets.token_bytes(16)).decode()
    lines = (f'\tcaps {service} = "{allowed}"\n' for service, allowed in capabilities.items())
    return f"[{name}]\n\tkey = {key}\n{''.join(lines)}"


def _write_secret(path: Path, text: str) -> None:
    path.touch(mode=0o600)
    path.write_text(text)

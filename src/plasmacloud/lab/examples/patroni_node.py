"""Lab example: one host that runs Patroni, its PostgreSQL and a ChainFire member, which all fail together.

The lab assigns two ports to a node, but this one needs four, so ChainFire uses the same port numbers on a second
loopback address.
"""

import argparse
import fcntl
import json
import os
import secrets
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

from plasmacloud.base.process import adopt_orphans, die_with_parent
from plasmacloud.lab.patroni.programs import find_patroni, patroni_problem
from plasmacloud.postgres import find_binaries
from plasmacloud.postgres.privileges import NAMESPACE

STORE = "127.0.0.2"
STOP_S = 10.0


def shared_password(file: Path) -> str:
    """Return the password shared by all nodes and the lab's clients. The first node to start generates it."""
    with file.open("a+") as opened:
        fcntl.flock(opened, fcntl.LOCK_EX)
        if not file.read_text():
            opened.write(f"*:*:*:*:{secrets.token_hex(16)}")
    return file.read_text().rpartition(":")[2]


def configuration(name: str, data: Path, members: dict[str, list[str]]) -> dict[str, object]:
    """Return the contents of Patroni's configuration file."""
    secret = {"password": shared_password(data.parent / "pgpass")}
    database, api = (f"127.0.0.1:{port}" for port in members[name])
    shared = {"ttl": 20, "loop_wait": 1, "retry_timeout": 5, "synchronous_mode": True, "synchronous_mode_strict": True}
    return {
        "scope": "lab",
        "name": name,
        "restapi": {"listen": api, "connect_address": api, "authentication": {"username": "lab", **secret}},
        "etcd3": {"hosts": [f"{STORE}:{port}" for port, _ in members.values()]},
        "bootstrap": {
            "dcs": shared,
            "initdb": [{"encoding": "UTF8"}, {"locale": "C"}, "data-checksums"],
        },
        "postgresql": {
            "listen": database,
            "connect_address": database,
            "data_dir": str(data / "postgres"),
            "bin_dir": str(find_binaries().directory),
            "pgpass": str(data / "pgpass"),
            "use_pg_rewind": True,
            "basebackup": {"checkpoint": "fast"},
            "authentication": {
                "superuser": {"username": "lab", **secret},
                "replication": {"username": "standby", **secret},
            },
            "pg_hba": [f"host {what} all 127.0.0.1/32 md5" for what in ("all", "replication")],
            "parameters": {
                "unix_socket_directories": "",
                "dynamic_shared_memory_type": "mmap",
                "password_encryption": "md5",
            },
        },
    }


def main() -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("--name", required=True)
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--members", required=True, help="NAME:PORT:API_PORT of every host")
    given = parser.parse_args()
    members = {name: ports for name, *ports in (each.split(":") for each in given.members.split(","))}
    installed = find_patroni()
    if installed is None:
        sys.exit(patroni_problem())
    os.umask(0o077)
    file = given.data / "patroni.yml"
    file.write_text(json.dumps(configuration(given.name, given.data, members)))

    adopt_orphans()  # Patroni daemonizes PostgreSQL, which must remain part of this node
    client, peer = (f"{STORE}:{port}" for port in members[given.name])
    serve = [sys.executable, "-m", "plasmacloud", "chainfire", "serve", "--name", given.name]
    serve += ["--data-dir", str(given.data / "store"), "--listen-client", client, "--listen-peer", peer]
    serve += ["--initial-cluster", ",".join(f"{name}={STORE}:{port}" for name, (_, port) in members.items())]
    start = partial(subprocess.Popen, preexec_fn=partial(die_with_parent, os.getpid()))
    store = start(serve)
    unprivileged = NAMESPACE if os.geteuid() == 0 else ()  # PostgreSQL refuses root
    patroni = start([*unprivileged, installed.daemon, str(file)])
    signal.signal(signal.SIGTERM, lambda *_: patroni.terminate())
    while (ended := os.wait())[0] not in (patroni.pid, store.pid):
        pass
    for child in (patroni, store):
        child.terminate()
        child.wait(STOP_S)
    return os.waitstatus_to_exitcode(ended[1])


if __name__ == "__main__":
    sys.exit(main())

"""Lab example: one host that runs Redis (or Valkey) and its Sentinel, which start and fail together.

A restarted host asks the other Sentinels for the current leader and replicates from it. Otherwise a former leader would
act as leader again until Sentinel noticed, and lose the writes it acknowledged in the meantime.
"""

import argparse
import contextlib
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

from plasmacloud.base.process import die_with_parent

GROUP = "lab"
FOLLOWERS_TIMEOUT_S = 5.0


def ask(port: int, command: str) -> list[str]:
    """Send a command and return the reply lines without the RESP length headers, or [] if there is no reply."""
    with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=0.5) as connection:
        connection.sendall(f"{command}\r\n".encode())
        time.sleep(0.01)
        return [line for line in connection.recv(65_536).decode().split("\r\n") if line and line[0] not in "*$"]
    return []


def leader_port(folder: Path, members: list[tuple[int, int]]) -> int:
    """Return the leader's port according to another Sentinel, or else to the local Sentinel's saved configuration.

    On the very first start, the first host is the leader.
    """
    for _, sentinel in members:
        answer = ask(sentinel, f"SENTINEL GET-MASTER-ADDR-BY-NAME {GROUP}")
        if len(answer) == 2:
            return int(answer[1])
    with contextlib.suppress(FileNotFoundError):
        found = re.search(rf"sentinel monitor {GROUP} \S+ (\d+)", (folder / "sentinel.conf").read_text())
        if found:
            return int(found[1])
    return members[0][0]


def has_followers(port: int, count: int) -> bool:
    """Return whether ``count`` replicas are connected to the leader.

    A Sentinel that starts before the replicas have connected does not discover them until ten seconds later.
    """
    return f"connected_slaves:{count}" in ask(port, "INFO replication")


def main() -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--sentinel-port", type=int, required=True)
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--members", required=True, help="PORT:SENTINEL_PORT of every host")
    given = parser.parse_args()
    members = [(int(one), int(two)) for one, two in (each.split(":") for each in given.members.split(","))]
    server = shutil.which("valkey-server") or shutil.which("redis-server")
    if server is None:
        sys.exit("neither valkey-server nor redis-server is installed")

    leader = leader_port(given.data, members)
    settings = ["--port", str(given.port), "--dir", str(given.data), "--appendonly", "yes", "--appendfsync", "always"]
    settings += ["--save", "", "--repl-diskless-sync-delay", "0"]
    settings += ["--replicaof", "127.0.0.1", str(leader)] if leader != given.port else []
    start = partial(subprocess.Popen, preexec_fn=partial(die_with_parent, os.getpid()))
    children = [start([server, *settings])]

    def stop(*_: object) -> None:
        for child in children:
            child.terminate()

    signal.signal(signal.SIGTERM, stop)

    deadline = time.monotonic() + FOLLOWERS_TIMEOUT_S
    while not has_followers(leader, len(members) - 1) and time.monotonic() < deadline:
        time.sleep(0.1)
    config = given.data / "sentinel.conf"
    if not config.exists():
        config.write_text(
            f"port {given.sentinel_port}\n"
            f"sentinel monitor {GROUP} 127.0.0.1 {leader} {len(members) // 2 + 1}\n"
            f"sentinel down-after-milliseconds {GROUP} 1000\n"
            f"sentinel failover-timeout {GROUP} 5000\n"
        )
    children.append(start([server, str(config), "--sentinel"]))
    return max(child.wait() for child in children)


if __name__ == "__main__":
    sys.exit(main())

"""What a start costs: `plasma kv get` beside `etcdctl get`, and a killed member that comes back, beside etcd's.

Run: ``python -m bench start [--rounds 10] [--directory DIR]``.

A command's figure is the CPU time of its whole process. A member is a follower of a cluster of three that is killed and
started again: the CPU time and the time until it answers that it is healthy, which needs a leader. Both systems take
turns, and the medians are compared.
"""

import argparse
import os
import resource
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from bench.harness import HOST, BenchError, Cluster, busy_machine, process_cpu_s, running
from plasmacloud.lab.targets.etcd.program import INSTALL_HINT, find_etcd

_DEADLINE_S = 30.0
_PAUSE_S = 0.002


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench start", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=10, help="how often each is started (default 10)")
    parser.add_argument("--directory", type=Path, help="where the data goes; put it on a real disk")
    options = parser.parse_args()
    if warning := busy_machine():
        print(warning, file=sys.stderr)
    with (
        tempfile.TemporaryDirectory(dir=options.directory) as directory,
        running(["etcd", "chainfire"], Path(directory)) as (etcd, chainfire),
    ):
        commands = _commands(chainfire)
        print(f"{'':<34}{'etcd':>10}{'plasma':>10}   times")
        gets = [[(command_cpu_ms(command),) for command in commands] for _ in range(options.rounds)]
        _compare(["a get from the shell, CPU"], gets)
        restarts = [[restart_ms(cluster) for cluster in (etcd, chainfire)] for _ in range(options.rounds)]
        _compare(["a killed member until healthy, CPU", "a killed member until healthy"], restarts)


def _commands(cluster: Cluster) -> tuple[list[str], list[str]]:
    """The same read of the same cluster, by etcdctl and by plasma."""
    endpoint = f"{HOST}:{cluster.ports[cluster.leader].client}"
    program = find_etcd()
    etcdctl = program.with_name("etcdctl") if program is not None else None
    if etcdctl is None or not etcdctl.exists():
        raise BenchError("no etcdctl beside etcd", hint=INSTALL_HINT)
    plasma = Path(sys.executable).with_name("plasma")
    put = [str(plasma), "--endpoints", endpoint, "kv", "put", "greeting", "hello"]
    subprocess.run(put, check=True, stdout=subprocess.DEVNULL, timeout=_DEADLINE_S)  # and all bytecode is there
    return (
        [str(etcdctl), "--endpoints", endpoint, "get", "greeting"],
        [str(plasma), "--endpoints", endpoint, "kv", "get", "greeting"],
    )


def command_cpu_ms(argv: list[str]) -> float:
    """User and system time of a process from its start to its end."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    env = {**os.environ, "ETCDCTL_API": "3"}
    subprocess.run(argv, check=True, stdout=subprocess.DEVNULL, env=env, timeout=_DEADLINE_S)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime) * 1000


def restart_ms(cluster: Cluster) -> tuple[float, float]:
    """Kill a follower and start it again: its CPU time, and the time, until it is healthy."""
    follower = (cluster.find_leader() + 1) % len(cluster.nodes)
    node, port = cluster.nodes[follower], cluster.ports[follower].client
    node.kill()
    began = time.monotonic()
    node.start()
    while not _is_healthy(port):
        if time.monotonic() > began + _DEADLINE_S:
            raise BenchError(f"{node.name} is not healthy after {_DEADLINE_S:.0f} s")
        time.sleep(_PAUSE_S)
    return process_cpu_s(node.pid) * 1000, (time.monotonic() - began) * 1000


def _is_healthy(port: int) -> bool:
    try:
        with socket.create_connection((HOST, port), timeout=1.0) as connection:
            connection.sendall(b"GET /health HTTP/1.1\r\nHost: bench\r\nConnection: close\r\n\r\n")
            return connection.recv(64).startswith(b"HTTP/1.1 200")
    except OSError:
        return False


def _compare(names: Sequence[str], rounds: Sequence[Sequence[tuple[float, ...]]]) -> None:
    """Print the medians of each figure, and how many times the second system's is the first's."""
    for at, name in enumerate(names):
        theirs, ours = (median(each[system][at] for each in rounds) for system in range(2))
        print(f"{name:<34}{theirs:>7.0f} ms{ours:>7.0f} ms   {ours / theirs:.1f}x")


if __name__ == "__main__":
    main()

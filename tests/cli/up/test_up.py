"""`plasma up` as a process: starts, serves, restarts what dies, stops everything.

Once with real etcd members as nodes, which answer the same questions, and once as users run it, with ChainFire.
"""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.process import free_ports
from plasmacloud.sandbox.cloud.plan import LONG_TIMERS
from reference_etcd import etcd_binary
from support.up import Up, has_exited
from support.wait import DEADLINE_S, wait_until

# Runs the supervisor on etcd: argv is data directory, output format, six ports, program.
ETCD_DRIVER = """
import asyncio, sys
from pathlib import Path
from plasmacloud.cli.common import errors
from plasmacloud.cli.up.commands import TerminalReporter
from plasmacloud.local_cluster.plan import ClusterPlan, NodePlan
from plasmacloud.local_cluster.supervisor import Supervisor

directory, output, *ports = sys.argv[1:9]
program = sys.argv[9:]
nodes = tuple(NodePlan(f"n{n}", int(ports[2 * n - 2]), int(ports[2 * n - 1])) for n in (1, 2, 3))

def argv(plan, node, path):
    if program != [] and node.name == "n2":
        return program
    cluster = ",".join(f"{n.name}=http://{n.peer}" for n in plan.nodes)
    return ["{etcd}", "--name", node.name, "--data-dir", str(path), "--log-level", "error", "--unsafe-no-fsync",
            "--listen-client-urls", f"http://{node.client}", "--advertise-client-urls", f"http://{node.client}",
            "--listen-peer-urls", f"http://{node.peer}", "--initial-advertise-peer-urls", f"http://{node.peer}",
            "--initial-cluster", cluster]

def main():
    reporter = TerminalReporter(output)
    supervisor = Supervisor(ClusterPlan(nodes), Path(directory), ready_timeout_s=300, reporter=reporter, argv=argv)
    return asyncio.run(supervisor.run())

sys.exit(errors.run(main))
"""


def survives_a_kill_and_stops_cleanly(up: Up, plasma) -> None:
    """Check that a killed node returns with its data, and that a stop leaves no process behind."""
    cluster = up.ready()
    endpoints = cluster["endpoints"]
    put = plasma("kv", "put", "story", "told", "--endpoints", endpoints, "--timeout", "20s")
    assert put.exit_code == 0, put.output

    victim = cluster["nodes"][1]
    os.kill(victim["pid"], signal.SIGKILL)
    up.wait_for_message("n2 was ended by SIGKILL; restarting in 500.0ms")
    up.wait_for_message("n2 ready at", times=2)
    get = plasma("kv", "get", "story", "--print-value-only", "--endpoints", victim["client"], "--timeout", "20s")
    assert (get.exit_code, get.stdout) == (0, "told")

    status = plasma("chainfire", "status", "--endpoints", endpoints, "-o", "json", "--timeout", "20s")
    assert status.exit_code == 0, status.output
    pids = up.reported_pids
    assert len(pids) == 4
    up.stop(signal.SIGTERM)
    assert all(has_exited(pid) for pid in pids)


@pytest.fixture(autouse=True)
def _long_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a short stall from causing an election, which would leave the outcome of a write unknown."""
    for name, value in LONG_TIMERS.items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def etcd_driver(tmp_path: Path) -> list[str]:
    code = ETCD_DRIVER.replace("{etcd}", str(etcd_binary()))
    directory = tmp_path / "up"
    directory.mkdir()
    return [sys.executable, "-c", code, str(directory), "json", *map(str, free_ports(6))]


@pytest.mark.slow
def test_supervised_etcd_survives_a_kill_and_stops_cleanly(etcd_driver: list[str], plasma, tmp_path: Path) -> None:
    with Up(tmp_path, argv=etcd_driver) as up:
        survives_a_kill_and_stops_cleanly(up, plasma)


@pytest.mark.slow
def test_an_interrupted_start_leaves_no_process(etcd_driver: list[str], tmp_path: Path) -> None:
    with Up(tmp_path, argv=[*etcd_driver, sys.executable, "-c", "import time; time.sleep(1000)"]) as up:
        up.wait_for_message("n1 ready at")
        up.stop()
        assert all(has_exited(pid) for pid in up.reported_pids)


def test_a_misconfigured_node_fails_the_start_with_its_log(etcd_driver: list[str]) -> None:
    refuse = [sys.executable, "-c", "import sys; print('the directory is of another cluster'); sys.exit(6)"]
    done = subprocess.run([*etcd_driver, *refuse], capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 1
    assert done.stdout == ""
    assert "n2 cannot run:\n  the directory is of another cluster" in done.stderr
    assert "n2.log" in done.stderr


def test_the_nodes_die_with_a_supervisor_that_is_killed(etcd_driver: list[str], tmp_path: Path) -> None:
    with Up(tmp_path, argv=etcd_driver) as up:
        pids = [node["pid"] for node in up.ready()["nodes"]]
        up.kill()
        wait_until(lambda: all(has_exited(pid) for pid in pids), "end of the nodes")


@pytest.mark.extended
@pytest.mark.slow
def test_plasma_up_with_tls_makes_its_own_certificates(plasma, tmp_path: Path) -> None:
    with Up(tmp_path, "--tls", "--iam") as up:
        cluster = up.ready()
        where = ["--endpoints", cluster["endpoints"], "--timeout", "20s"]
        files = ["--cacert", cluster["cacert"], "--cert", cluster["cert"], "--key", cluster["key"]]
        put = plasma("kv", "put", "story", "told", *where, *files)
        assert put.exit_code == 0, put.output
        members = plasma(*files, "chainfire", "members", *where)
        assert members.exit_code == 0, members.output
        assert "https" not in members.output, "people see addresses"
        refused = plasma("kv", "get", "story", *where, *files[:2])
        assert refused.exit_code != 0
        assert "requires a client certificate" in refused.output + refused.stderr
        assert "PLASMA_CACERT=" in up.messages
        made = plasma("iam", "init", "ann", "--new-password-file", "-", *where, *files, input="correct horse")
        assert made.exit_code == 0, made.output
        login = ("--timeout", "20s", "login", "ann", "--server", cluster["iam"], "--password-file", "-")
        entered = plasma(*login, input="correct horse", env={"XDG_CONFIG_HOME": tmp_path})
        assert entered.exit_code == 0, entered.output
        up.stop(signal.SIGTERM)

    with Up(tmp_path) as up:  # it keeps to TLS, and to its certificates
        again = up.ready()
        assert again["cert"] == cluster["cert"]
        get = plasma("kv", "get", "story", "--print-value-only", *where, *files)
        assert (get.exit_code, get.stdout) == (0, "told"), get.output
        up.stop(signal.SIGTERM)


@pytest.mark.slow
def test_plasma_up_creates_resumes_and_locks_its_cluster(plasma, tmp_path: Path) -> None:
    with Up(tmp_path) as up:
        assert "creating the cluster" in wait_until(lambda: up.messages, "first word")
        survives_a_kill_and_stops_cleanly(up, plasma)

    with Up(tmp_path) as up:  # the second run continues with the data of the first
        endpoints = up.ready()["endpoints"]
        assert "continuing with the cluster" in up.messages
        get = plasma("kv", "get", "story", "--print-value-only", "--endpoints", endpoints, "--timeout", "20s")
        assert (get.exit_code, get.stdout) == (0, "told"), get.output

        second = plasma("up", "--data-dir", str(up.data))
        assert second.exit_code == ExitCode.CONFIG
        assert "another `plasma up` is using" in second.stderr

        up.stop()

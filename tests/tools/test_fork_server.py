"""A process from the fork server behaves like one that was executed."""

import contextlib
import os
import signal
import subprocess
import sys

import psutil
import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.process import launch
from plasmacloud.cluster.supervisor.role_process import RoleProcess
from plasmacloud.sandbox.network.namespaces import NamespaceNetwork, namespaces_problem
from support.fork_server.client import ForkedProcess
from support.wait import DEADLINE_S, wait_until

PLASMA = [sys.executable, "-m", "plasmacloud"]
PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}


@pytest.fixture(autouse=True)
def _needs_the_fork_server(pytestconfig):
    if not pytestconfig.pluginmanager.hasplugin("fork-server"):
        pytest.skip("the fork server is turned off, or this kernel cannot run it")


@pytest.fixture
def blocking_command(tmp_path):
    os.mkfifo(tmp_path / "fifo")
    return [*PLASMA, "--config", str(tmp_path / "fifo"), "version"]


@pytest.mark.parametrize("arguments", [["--version"], ["no-such-command"]])
def test_output_and_exit_status_equal_those_of_a_real_start(arguments):
    results = []
    for start in (launch, subprocess.Popen):
        with start([*PLASMA, *arguments], **PIPES) as child:
            results.append((child.communicate(timeout=DEADLINE_S), child.returncode))
    assert results[0] == results[1]


def test_a_forked_process_is_a_child_with_its_own_command_line_and_environment(blocking_command, tmp_path):
    env = os.environ | {"GREETING": "hello"}
    with launch(blocking_command, env=env, cwd=tmp_path, start_new_session=True, **PIPES) as child:
        try:
            seen = psutil.Process(child.pid)
            assert (seen.ppid(), os.getsid(child.pid), seen.cwd()) == (os.getpid(), child.pid, str(tmp_path))
            assert (seen.cmdline(), seen.environ()) == (blocking_command, env)
            assert "cedarpy" in " ".join(mapping.path for mapping in seen.memory_maps()), "nothing was preloaded"
        finally:
            child.kill()
        assert child.wait(DEADLINE_S) == -signal.SIGKILL


def test_a_forked_process_joins_the_network_namespace_of_its_host(blocking_command, tmp_path):
    if problem := namespaces_problem():
        pytest.skip(problem)
    with contextlib.closing(NamespaceNetwork({"a": ()}, tmp_path)) as network:
        network.open()
        expected = subprocess.check_output([*network.inside("a"), "readlink", "/proc/self/ns/net"], timeout=DEADLINE_S)
        with launch([*network.inside("a"), *blocking_command], **PIPES) as child:
            try:
                assert isinstance(child, ForkedProcess)
                wait_until(lambda: psutil.Process(child.pid).cmdline() == blocking_command)
                assert os.readlink(f"/proc/{child.pid}/ns/net") == expected.decode().strip()
            finally:
                child.kill()


def test_a_forked_role_holds_its_lock(blocking_command, tmp_path):
    first, second = (RoleProcess("role", lock=tmp_path / "lock", log=tmp_path / "log") for _ in range(2))
    first.start(blocking_command, {})
    try:
        assert int((tmp_path / "lock").read_text()) == first.pid
        with pytest.raises(ConfigError, match="cannot start role"):
            second.start(blocking_command, {})
    finally:
        first.send(signal.SIGKILL)
        wait_until(lambda: not first.running())
    assert not second.adopt()


@pytest.mark.parametrize(
    "settings",
    [{"PYTHONPATH": "/other/release"}, {"PLASMA_COMPILED": "1"}, pytest.param({}, marks=pytest.mark.real_starts)],
)
def test_the_program_is_executed_where_a_fork_would_differ(settings):
    with launch([*PLASMA, "--version"], env=os.environ | settings, **PIPES) as child:
        child.kill()
    assert not isinstance(child, ForkedProcess)

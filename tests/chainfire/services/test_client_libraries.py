"""Client libraries of etcd, unmodified: the same programs against a real etcd and a cluster of ours."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from etcd_server import running_etcd
from node_packages import install

from support.store import ChainFire
from support.wait import DEADLINE_S

HERE = Path(__file__).parent
_INSTALL_S = 240.0

pytestmark = [pytest.mark.slow, pytest.mark.release("third-party")]


@pytest.fixture(params=["etcd", "chainfire"])
def endpoints(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[list[str]]:
    if request.param == "chainfire":
        cluster: ChainFire = request.getfixturevalue("calm_cluster")
        yield cluster.endpoints
        return
    with running_etcd(tmp_path) as etcd:
        yield [etcd.address]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install(tmp_path_factory.mktemp("node"))


@pytest.fixture(scope="module")
def etcd3gw(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Install etcd3gw and its dependencies with pinned hashes, and return the directory."""
    directory = tmp_path_factory.mktemp("etcd3gw")
    command = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-deps"]
    command += ["--require-hashes", "--target", str(directory), "-r", str(HERE / "etcd3gw.txt")]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=_INSTALL_S)
    except subprocess.TimeoutExpired:
        pytest.skip(f"pip did not finish within {_INSTALL_S:.0f} s: no package registry within reach")
    if done.returncode:
        assert "HASHES" not in done.stderr, done.stderr
        pytest.skip("pip failed, probably for want of a package registry: " + done.stderr.strip()[-200:])
    return directory


def passed(argv: list[str], **environment: str) -> list[str]:
    """The names of the checks that the program prints."""
    surroundings = {**os.environ, "no_proxy": "127.0.0.1", **environment}
    done = subprocess.run(argv, capture_output=True, text=True, timeout=DEADLINE_S, env=surroundings, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.split()


def test_the_node_etcd3_client_passes_its_checks(endpoints: list[str], node: Path) -> None:
    assert len(passed(["node", str(node / "etcd3.js"), *endpoints])) == 6


def test_the_etcd3gw_client_passes_its_checks(endpoints: list[str], etcd3gw: Path) -> None:
    host, _, port = endpoints[0].rpartition(":")
    program = [sys.executable, str(HERE / "etcd3gw_program.py"), host, port]
    assert len(passed(program, PYTHONPATH=str(etcd3gw))) == 5

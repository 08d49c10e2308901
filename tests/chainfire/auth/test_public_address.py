"""A member on a public address starts only if it authenticates its clients."""

import shutil
import subprocess
import sys

import pytest

from plasmacloud.base import pki
from plasmacloud.base.system_tools import environment
from support.wait import DEADLINE_S

PROGRAM = """
import pathlib, subprocess, sys
from plasmacloud.client import ClientTls, TlsFiles
from support.store import READY, ChainFire

for command in ("ip link set lo up", "ip address add 192.0.2.1/32 dev lo"):
    subprocess.run(command.split(), check=True)
directory = pathlib.Path(sys.argv[1])
tls = ClientTls(TlsFiles(authority=directory / "pki/ca.crt"))
store = ChainFire(directory, flags=["--tls", directory / "pki"], tls=tls)
(node,) = store.nodes
node.client = "192.0.2.1:2379"


def is_refused():
    return store.launch(node).wait(60) == 6 and "without a certificate or password" in node.log[-400:]


def run_insecure(work):
    node.flags.append("--insecure")
    store.start()
    node.flags.pop()
    with store.client() as client:
        work(client)
    store.terminate(node)


def enable_users(client):
    client.auth.user_add("root", "good word")
    client.auth.user_grant_role("root", "root")
    client.auth.enable()


try:
    assert is_refused() and not node.data_dir.exists()
    run_insecure(lambda client: client.put("key", "value"))
    assert is_refused()
    run_insecure(enable_users)
    starts = node.log.count(READY)
    store.launch(node)
    node.wait_for_log(READY, times=starts + 1)
finally:
    store.stop()
"""


def test_tls_alone_is_refused_until_users_are_enabled(tmp_path):
    alone, variables = ["unshare", "--user", "--map-root-user", "--net"], environment()
    has_ip = shutil.which("ip", path=variables["PATH"])
    if not has_ip or subprocess.run([*alone, "true"], capture_output=True, check=False).returncode:
        pytest.skip("there are no network namespaces here, or there is no `ip`")
    pki.init_authority(tmp_path / "pki")
    pki.issue(tmp_path / "pki", "n1", ["127.0.0.1", "192.0.2.1"])
    variables = {"PATH": variables["PATH"], "PYTHONPATH": ":".join(sys.path)}
    subprocess.run([*alone, sys.executable, "-c", PROGRAM, tmp_path], env=variables, timeout=4 * DEADLINE_S, check=True)

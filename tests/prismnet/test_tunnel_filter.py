"""The Geneve port admits the registered hosts, and follows them as they join and leave."""

import json
import shutil
import subprocess
import sys
from unittest import mock

import pytest

from plasmacloud.prismnet import tunnel_filter
from plasmacloud.prismnet.config import search_path
from plasmacloud.prismnet.jsonrpc import OvnError
from support.memory_store import asynchronous
from support.wait import DEADLINE_S

PROGRAM = """
import asyncio, json, pathlib, socket, types
from plasmacloud.prismnet import tunnel_filter
from plasmacloud.prismnet.config import run_tool

SENDERS = ["127.0.0.2", "127.0.0.3", "::1"]


def admitted(receiver):
    for sender in [*SENDERS, "127.0.0.1"]:
        with socket.socket(socket.AF_INET6 if ":" in sender else socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.bind((sender, 0))
            client.sendto(sender.encode(), ("::1" if ":" in sender else "127.0.0.1", 6081))
    return list(iter(lambda: receiver.recv(100).decode(), "127.0.0.1"))


async def main(receiver, directory):
    await run_tool(directory, "ip", "link", "set", "lo", "up")
    guard, seen = tunnel_filter.TunnelFilter(types.SimpleNamespace(directory=directory, address="192.0.2.1")), []
    for others in ([], SENDERS[:2], SENDERS[1:2]):
        await guard.admit(hosts := frozenset({"127.0.0.1", *others}))
        seen.append(admitted(receiver))
    await run_tool(directory, "nft", "flush ruleset")
    guard._repair_s = 0
    await guard.admit(hosts)
    seen.append(admitted(receiver))
    await guard.remove()
    print(json.dumps([*seen, admitted(receiver)]))


with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as receiver:
    receiver.bind(("::", 6081))
    asyncio.run(main(receiver, pathlib.Path.cwd()))
"""


def test_only_registered_hosts_reach_the_port_also_after_the_firewall_was_flushed():
    alone = ["unshare", "--user", "--map-root-user", "--net"]
    has_nft = shutil.which("nft", path=search_path())
    if not has_nft or subprocess.run([*alone, "true"], capture_output=True, check=False).returncode:
        pytest.skip("there are no network namespaces here, or there is no `nft`")
    seen = json.loads(subprocess.check_output([*alone, sys.executable, "-c", PROGRAM], timeout=DEADLINE_S))
    first, second = "127.0.0.2", "127.0.0.3"
    assert seen == [[], [first, second], [second], [second], [first, second, "::1"]]


@asynchronous
async def test_a_failure_of_nft_is_reported_until_a_retry_succeeds():
    guard, hosts = tunnel_filter.TunnelFilter(mock.Mock(address="192.0.2.1")), frozenset({"192.0.2.1"})
    with mock.patch.object(tunnel_filter, "run_tool", side_effect=[OvnError("cannot run nft"), ""]):
        with pytest.raises(OvnError):
            await guard.admit(hosts)
        assert guard.problem == "cannot run nft"
        await guard.admit(hosts)
    assert guard.problem == ""

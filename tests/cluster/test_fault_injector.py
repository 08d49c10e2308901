"""The timed faults, each applied inside a machine in namespaces whose only role is `sleep`."""

import asyncio
import sys

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.cluster.acceptance.injector import Injector
from plasmacloud.cluster.acceptance.partition import peer_addresses, ruleset
from plasmacloud.sandbox.network.machines import Machines, machines_problem
from support.wait import wait_until_async

SCRIPT = """cd {directory}; exec 9>server.lock; flock 9
sleep 600 >/dev/null 2>&1 & role=$!
sleep 600 >/dev/null 2>&1 & other=$!
echo '{{"name": "a", "supervisor": 1, "roles": [{{"name": "host", "state": "ready", "pid": '$role'}}]}}' >state.json
fault='{{"id": "x", "machine": "a", "kind": "{kind}", "duration_s": {duration_s}}}'
{python} -m plasmacloud.cluster.acceptance.injector . "$fault" &
is() {{ grep -qs "State:.[$2]" /proc/$1/status; }}
"""


@pytest.fixture(scope="module")
def machines(tmp_path_factory):
    if problem := machines_problem():
        pytest.skip(problem)
    machines = Machines(("a", "b"), tmp_path_factory.mktemp("machines"))
    machines.open()
    yield machines
    machines.close()


@pytest.mark.parametrize(("kind", "afterwards"), [("freeze", "runs"), ("kill", "down")])
def test_a_fault_hits_only_the_roles_and_ends_by_itself(machines, tmp_path, kind, afterwards):
    script = SCRIPT.format(directory=tmp_path, python=sys.executable, kind=kind, duration_s=0.1)
    script += "wait $!; for pid in $role $other; do is $pid RSD && echo runs || echo down; done"
    output = asyncio.run(machines.shell("a", script))
    assert output.split() == [afterwards, "runs"]
    assert Injector(tmp_path).outcome().landed
    assert not Injector(tmp_path).is_active


def test_a_freeze_ends_when_its_injector_is_killed(machines, tmp_path):
    script = SCRIPT.format(directory=tmp_path, python=sys.executable, kind="freeze", duration_s=600)
    script += """until is $role T && grep -qs "^PPid:.$!$" /proc/[0-9]*/status; do sleep 0.2; done
        kill -KILL $!; until is $role S; do sleep 0.2; done; echo resumed"""
    assert asyncio.run(machines.shell("a", script)) == "resumed\n"
    assert Injector(tmp_path).outcome() is None


def test_the_kernel_ends_a_partition_without_any_process(machines):
    peer = machines.address("b")

    async def can_send():
        return "sent" in await machines.shell("a", f"bash -c 'echo >/dev/udp/{peer}/9 && echo sent' || true")

    async def main():
        await machines.shell("a", f"echo '{ruleset([peer, '2001:db8::1'], [7390], 600)}' | nft -f -")
        assert not await can_send()
        await machines.shell("a", f"echo '{ruleset([peer], [], 0.1)}' | nft -f -")
        await wait_until_async(can_send)

    asyncio.run(main())


@pytest.mark.parametrize("other", ["127.0.0.2", "192.0.2.1"])
def test_members_that_share_a_computer_cannot_be_partitioned(other):
    with pytest.raises(ConfigError, match="local address"):
        peer_addresses(["192.0.2.1"], ["192.0.2.2", other])

"""A network change stays unless it is a trial, and the audit log records a trial's rollback."""

import pytest

from plasmacloud.base.release_levels import LEVEL
from plasmacloud.common.audit import chain, deferred
from plasmacloud.common.audit.entries import DEFERRED, AuditOutcome, Event
from plasmacloud.common.audit.store import append, read_after
from plasmacloud.common.network_model import records
from plasmacloud.common.network_model.changes import change, end_trial
from plasmacloud.common.network_model.state import read_state, trial_key
from plasmacloud.common.network_model.topology import Network, Port, SecurityGroup, Topology
from plasmacloud.control.cluster_level import LEVEL_KEY
from support.memory_store import MemoryClient, asynchronous

OPEN = Topology(network={"lan": Network("10.0.0.0/24", backend="ovn")}, port={"web": Port("lan", host="h1")})


def close(topology):
    return topology.with_one("group", "https", SecurityGroup(("web",), allow=("tcp/443",)))


async def open_network():
    client = MemoryClient()
    await append(client, [Event(at_s=0, service="iam", who="root", what="init", outcome=AuditOutcome.DONE)])
    await client.put(records.HOSTS + "h1", b'{"name": "h1", "address": "192.0.2.1"}')
    await client.put(LEVEL_KEY, str(LEVEL))
    await change(client, lambda _: OPEN)
    return client


async def logged(client):
    await deferred.log_expired(client)
    return [(entry.what, entry.details) for entry in map(chain.read, await read_after(client, 1, 10))]


@asynchronous
async def test_a_change_that_blocks_ssh_stays_by_default():
    client = await open_network()
    made = await change(client, close)
    assert (bool(made.lockouts), made.trial_s) == (True, 0)
    assert "https" in (await read_state(client)).confirmed.group


@pytest.mark.parametrize("ending", ["expiry", "confirm", "revert"])
@asynchronous
async def test_only_the_expiry_of_a_trial_is_logged_as_a_rollback_and_only_once(ending):
    client = await open_network()
    assert (await change(client, close, trial_s=60)).trial_s == 60
    lease = (await client.get(trial_key())).first.lease
    assert await logged(client) == []
    if ending != "expiry":
        await end_trial(client, keep=ending == "confirm")
    await client.lease_revoke(lease)
    expected = [("roll back the network change in default", "group https: deleted")] * (ending == "expiry")
    assert await logged(client) == await logged(client) == expected
    assert not (await client.get(DEFERRED, prefix=True)).kvs

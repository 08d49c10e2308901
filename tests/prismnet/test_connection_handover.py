"""The tracked connections of a migrating VM reach its target, through the store and into Open vSwitch."""

import asyncio
import contextlib

import msgspec
import pytest

from plasmacloud.common.network_model.records import CONNECTIONS, MOVING, OWNERS, VmSummary
from plasmacloud.prismnet import handover
from plasmacloud.prismnet.conntrack import (
    Flow,
    Tracked,
    frame,
    open_connections,
    parse_dump,
    plan_copy,
    replay_commands,
)
from support.memory_store import VirtualClient
from support.virtual_time import in_virtual_time, running

DUMP = """\
tcp,orig=(src=10.0.1.3,dst=10.0.1.101,sport=40000,dport=5432),reply=(src=10.0.2.2,dst=10.0.1.3,sport=7002,dport=40000),zone=5,mark=2,protoinfo=(state=ESTABLISHED)
udp,orig=(src=fd00::3,dst=fd00::2,sport=9,dport=53),reply=(src=fd00::2,dst=fd00::3,sport=53,dport=9),zone=5
tcp,orig=(src=10.0.1.3,dst=10.0.1.2,sport=1,dport=80),reply=(src=10.0.1.2,dst=10.0.1.3,sport=80,dport=1),zone=5,protoinfo=(state=TIME_WAIT)
tcp,orig=(src=10.0.1.3,dst=10.0.1.2,sport=2,dport=80),reply=(src=10.0.1.2,dst=10.0.1.3,sport=80,dport=2),zone=5,protoinfo=(state=SYN_SENT)
tcp,orig=(src=10.0.1.3,dst=10.0.1.2,sport=3,dport=80),reply=(src=10.0.1.2,dst=10.0.1.3,sport=80,dport=3),zone=5,mark=1,protoinfo=(state=ESTABLISHED)
icmp,orig=(src=10.0.1.3,dst=10.0.1.2,id=7,type=8,code=0),reply=(src=10.0.1.2,dst=10.0.1.3,id=7,type=0,code=0),zone=5
"""
QUERY = Tracked("udp", Flow("fd00::3", "fd00::2", 9, 53), Flow("fd00::2", "fd00::3", 53, 9))
RUNNING = VmSummary("0b4ba9f0", "ovn:lan:10.0.1.3/24", host="h1", phase="running")
MIGRATING = msgspec.structs.replace(RUNNING, phase="migrating", next_host="h2", next_generation=2)
ARRIVED = msgspec.structs.replace(RUNNING, host="h2")


def balanced(port=40000, member="10.0.2.2"):
    return Tracked("tcp", Flow("10.0.1.3", "10.0.1.101", port, 5432), Flow(member, "10.0.1.3", 7002, port), 2)


def test_closed_unanswered_and_blocked_connections_are_not_copied():
    assert open_connections(parse_dump(DUMP)) == {balanced(), QUERY}


def test_an_entry_that_contradicts_a_connection_is_replaced_and_an_equal_one_is_kept():
    untranslated = Tracked("tcp", balanced().reply, Flow("10.0.1.3", "10.0.2.2", 40000, 7002))
    for entry, state in (
        (balanced(member="10.0.1.2"), "ESTABLISHED"),
        (untranslated, "ESTABLISHED"),
        (balanced(), "SYN_SENT"),
    ):
        assert plan_copy([balanced(), QUERY], {entry: state, QUERY: ""}) == ({entry}, [balanced()])


def test_a_replay_keeps_the_member_and_refuses_anything_but_addresses():
    assert "commit,nat(dst=10.0.2.2:7002),exec(set_field:2->ct_mark)" in next(replay_commands(balanced(), 7))
    with pytest.raises(ValueError, match="address"):
        next(replay_commands(balanced(member="10.0.2.2),output:1"), 7))


@pytest.mark.parametrize(("connection", "start", "number"), [(balanced(), 26, 6), (QUERY, 22, 17)])
def test_synthetic_packets_have_valid_checksums(connection, start, number):
    def total(data):
        return sum(int.from_bytes(data[at : at + 2]) for at in range(0, len(data), 2))

    data = frame(connection.protocol, connection.original)
    assert (total(data[start:]) + number + (20 if number == 6 else 8)) % 0xFFFF == 0
    assert number == 17 or total(data[14:34]) % 0xFFFF == 0


class Zone:
    def __init__(self, connections=(), *, is_bound=True):
        self.connections, self.is_bound, self.installs = set(connections), is_bound, 0

    async def read(self, _port):
        return dict.fromkeys(self.connections, "ESTABLISHED")

    async def install(self, _port, connections):
        if self.is_bound:
            self.connections |= set(connections)
            self.installs += len(connections)
        return self.is_bound


@contextlib.asynccontextmanager
async def migration(source, target, monkeypatch):
    """Yield a function that changes the owner record, lets time pass, and returns the handover's records."""

    async def step(owner, seconds):
        await client.put(OWNERS + "vm", msgspec.json.encode(owner))
        await asyncio.sleep(seconds)
        return [kv.key.decode() for prefix in (MOVING, CONNECTIONS) for kv in await client.get(prefix, prefix=True)]

    client = VirtualClient()
    async with running(
        handover.Handover(client, "h1", source).send(), handover.Handover(client, "h2", target).receive()
    ):
        yield step


@in_virtual_time
async def test_each_connection_is_sent_once_including_one_opened_at_the_last_moment(monkeypatch):
    source, target = Zone(map(balanced, range(2500))), Zone(is_bound=False)
    async with migration(source, target, monkeypatch) as step:
        assert await step(RUNNING, 1) == []
        assert len(await step(MIGRATING, 2)) == 2, "one batch waits until the port is bound"
        target.is_bound = True
        assert await step(MIGRATING, 2) == [f"{MOVING}prism-v0b4ba9f0/h1"]
        assert target.connections == source.connections
        source.connections.add(QUERY)
        assert await step(ARRIVED, 1) == []
        assert (target.connections, target.installs) == (source.connections, 2501)


@in_virtual_time
async def test_many_direct_connections_neither_delay_the_balanced_ones_nor_prolong_the_drops(monkeypatch):
    class SlowZone(Zone):
        async def install(self, port, connections):
            await asyncio.sleep(2)
            return await super().install(port, connections)

    def direct(port):
        return Tracked("tcp", Flow("10.0.1.2", "10.0.1.3", port, 80), Flow("10.0.1.3", "10.0.1.2", 80, port))

    monkeypatch.setattr(handover, "_BATCH", 10)
    translated = set(map(balanced, range(50)))
    source, target = Zone([*map(direct, range(1000)), *translated]), SlowZone()
    async with migration(source, target, monkeypatch) as step:
        assert await step(MIGRATING, 0.1)
        assert await step(ARRIVED, 15) == []
        assert translated <= target.connections


@pytest.mark.parametrize(("outcome", "seconds"), [(RUNNING, 1), (ARRIVED, 6)])
@in_virtual_time
async def test_an_aborted_migration_or_a_silent_target_leaves_no_record_that_drops_packets(
    monkeypatch, outcome, seconds
):
    async with migration(Zone([balanced()]), Zone(is_bound=False), monkeypatch) as step:
        assert await step(MIGRATING, 2)
        assert await step(outcome, seconds) == []

"""A stopping machine, and its peers, wait for guests that have a long stop timeout."""

import asyncio

from plasmacloud.cluster.supervisor.keeper_view import waits_for_slow_guests
from plasmacloud.cluster.supervisor.machine_state import MachineState
from plasmacloud.cluster.supervisor.policy import Kill, Stop, Supervision
from plasmacloud.cluster.supervisor.stop_rule import FOR_SLOW_GUESTS, needed_roles
from plasmacloud.vmc.host import protocol


def test_the_supervisor_speaks_the_protocol_of_the_keeper(tmp_path, monkeypatch):
    async def keeper(reader, writer):
        view = protocol.View(incarnation="1", epoch=1, may_run=True, stopping=True)
        writer.write(protocol.encode(view))
        writer.close()

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("plasmacloud.cluster.supervisor.keeper_view.ANSWER_S", 60.0)

    async def ask_keeper():
        async with await asyncio.start_unix_server(keeper, "keeper.sock"):
            return await waits_for_slow_guests(tmp_path)

    assert not asyncio.run(waits_for_slow_guests(tmp_path))
    assert asyncio.run(ask_keeper())


def test_a_role_is_killed_only_once_it_no_longer_asks_for_time():
    supervision = Supervision({"host": 40.0})
    supervision.started("host", 0.0)
    supervision.stop()
    assert supervision.next_step(0.0) == Stop("host")
    supervision.extend_stop("host", 39.0)
    assert [supervision.next_step(now) for now in (78.0, 79.0)] == [None, Kill("host")]


def test_peers_keep_their_storage_for_slow_guests():
    state = MachineState(name="n2", supervisor=1, stopping=True, waits_for_slow_guests=True)
    assert needed_roles([state]) == FOR_SLOW_GUESTS >= {"pool", "store"}

"""A real guest continues on the secondary replica when its primary is killed or frozen."""

import os
import signal
from pathlib import Path

import pytest
from host_rig import HostCluster, Pool, World, children, running
from msgspec.structs import replace

from plasmacloud.base.process import free_ports
from plasmacloud.guests.ticker import Tick, find_flaws, read_disk
from plasmacloud.vmc.host.qemu.nbd_connection import stale_connections
from plasmacloud.vmc.model.records import EXPORTS, Phase, RunState, decode_record, encode_record
from plasmacloud.vmc.model.storage_records import Export
from support.store import Store
from support.wait import wait_until


def test_only_connections_to_former_primaries_are_closed() -> None:
    old, new = ({"type": "block-node", "node-name": f"way-{name}"} for name in ("old", "new"))
    others = [{"type": "migration"}, {"type": "chardev", "id": "keeper"}, {"type": "block-node", "node-name": "copy"}]
    assert stale_connections([old, new, *others], "way-new") == [old]
    assert stale_connections([new, *others], "way-new") == []


def test_a_guest_paused_during_a_storage_stall_resumes_on_the_secondary(world: World) -> None:
    """A pause makes QEMU wait for its pending writes, and its monitor does not respond meanwhile."""
    world.launch()
    report = world.wait_until(RunState.RUNNING)
    world.set_phase(Phase.RUNNING)
    world.wait_for_ticks()
    silent, directory = world.pool, world.pool.disk.parent / "second"
    directory.mkdir()
    second = Pool(directory, world.qemu)
    silent.process.signal(signal.SIGSTOP)
    try:
        world.change_spec(paused=True)
        world.wait_until(RunState.PAUSED)
        second.disk.write_bytes(silent.disk.read_bytes())
        world.pool = second
        second.start()
        second.open(world.export_name())
        moved = Export(uuid=world.uuid, generation=1, name=world.export_name(), address=second.address)
        world.client.put(EXPORTS + world.vm, encode_record(moved))
        wait_until(
            lambda: "reconnecting guest to its disk" in world.host.log.read_text(), "the host reconnects the guest"
        )
        world.change_spec(paused=False)
        world.wait_for_ticks()
        assert world.wait_until(RunState.RUNNING).pid == report.pid
        log = read_disk(second.disk)
        assert find_flaws(log) == ()
        assert {tick.boot for tick in log.ring} == {1}, "the guest was not restarted"
    finally:
        silent.process.kill()


def test_a_new_agent_replaces_the_connection_that_its_predecessor_broke_for_a_wrong_record(world: World) -> None:
    world.launch()
    report = world.wait_until(RunState.RUNNING)
    world.set_phase(Phase.RUNNING)
    world.wait_for_ticks()
    export = decode_record(world.client.get(EXPORTS + world.vm).kvs[0].value, Export)
    nowhere = f"127.0.0.1:{free_ports(1)[0]}"
    world.client.put(EXPORTS + world.vm, encode_record(replace(export, address=nowhere)))
    wait_until(lambda: "reconnecting guest to its disk" in world.host.log.read_text(), "the connection is broken")
    os.kill(agent := world.agent_pid(), signal.SIGSTOP)
    world.client.put(EXPORTS + world.vm, encode_record(export))
    os.kill(agent, signal.SIGKILL)
    world.wait_for_ticks()
    assert world.wait_until(RunState.RUNNING).pid == report.pid


@pytest.mark.slow
def test_a_guest_keeps_running_when_its_primary_is_killed_or_frozen(store: Store, tmp_path: Path) -> None:
    def counter(pool: str) -> int:
        disks = list((tmp_path / pool / "disks").glob("clock-*.raw"))
        state = read_disk(disks[0]).state if disks else None
        return 0 if state is None else state.counter

    def acknowledged() -> list[Tick]:
        (console,) = (tmp_path / "h1" / "vms").glob("clock-*.console")
        lines = console.read_text().splitlines()
        return [Tick(int(line[1:], 16), 1) for line in lines if len(line) == 9 and line.startswith("T")]

    def log_of(pool: str) -> str:
        return (tmp_path / f"{pool}.log").read_text()

    with HostCluster(tmp_path, store, pools=["a"]) as cluster:
        plasma, pools = cluster.plasma, {**cluster.pools, "b": cluster.storage_server("b")}
        plasma("vm", "create", "ticker", "clock")
        with running(pools["b"]):
            wait_until(lambda: "in sync on" in plasma("vm", "show", "clock"), "the secondary is in sync")
            wait_until(lambda: counter("b") > 5, "the guest ticks on both")
            pools["a"].kill()
            before = counter("b")
            wait_until(lambda: counter("b") > before + 20, "the guest continues on the other replica")
            pools["a"].start()
            wait_until(lambda: "in sync on" in plasma("vm", "show", "clock"), "the secondary is in sync again")

            frozen = [pools["b"].pid, *children(pools["b"].pid)]
            for pid in frozen:
                os.kill(pid, signal.SIGSTOP)
            before = counter("a")
            wait_until(lambda: counter("a") > before + 20, "the guest continues without the frozen server")
            for pid in frozen:
                os.kill(pid, signal.SIGCONT)
            wait_until(
                lambda: "taken over as the primary of this disk" in log_of("b"),
                "the thawed server learns that it was replaced",
            )
            wait_until(lambda: "in sync on" in plasma("vm", "show", "clock"), "the thawed server is in sync")
            told = acknowledged()  # first: the guest runs on
            log = read_disk(next((tmp_path / "b" / "disks").glob("clock-*.raw")))
            assert find_flaws(log, told) == ()
            assert {tick.boot for tick in log.ring} == {1}, "the guest was not restarted"

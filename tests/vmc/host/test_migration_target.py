"""A migrated guest whose storage server fails on arrival keeps its memory and resumes later."""

import json
from pathlib import Path

from host_rig import World, ask_monitor

from plasmacloud.base.process import ManagedProcess
from plasmacloud.guests.ticker import find_flaws, read_disk
from plasmacloud.vmc.host.data_dir import run_stem
from plasmacloud.vmc.host.qemu.command_line import Program, qemu_command
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.records import MigrationTarget, Owner, Phase, RunState, VmSpec
from plasmacloud.vmc.model.storage_records import Export
from support.wait import wait_until


def test_an_incoming_guest_waits_for_its_disk(world: World, tmp_path: Path) -> None:
    proof = json.loads((world.host.data_dir / "accelerator.json").read_bytes())
    program = Program(path=world.qemu.system, arguments=world.qemu.arguments, accelerator=proof["accelerator"])
    spec = VmSpec(name=world.vm, uuid=world.uuid, image="ticker", memory_mib=16)

    def open_export() -> Export:
        world.generation += 1
        world.pool.open(world.export_name())
        return Export(
            uuid=world.uuid, generation=world.generation, name=world.export_name(), address=world.pool.address
        )

    before = open_export()
    source_dir = tmp_path / "h0"
    (source_dir / "vms").mkdir(parents=True)
    monitor = str(source_dir / "vms" / f"{run_stem(world.vm, world.uuid, 1)}.ctl")
    source = ManagedProcess(
        "the guest on its old host",
        qemu_command(program, spec, before),
        log_path=tmp_path / "h0.log",
        env=world.qemu.full_environment(),
        cwd=source_dir,
    )
    source.start()
    try:
        wait_until(lambda: Path(monitor).exists(), "its monitor is there")
        ask_monitor(monitor, "cont")
        world.wait_for_ticks()
        moving = Owner(
            uuid=world.uuid,
            generation=1,
            phase=Phase.MIGRATING,
            host="h0",
            incarnation="another",
            next_host=world.host.name,
            next_incarnation=world.incarnation(),
            next_generation=2,
        )
        world.client.put(records.VMS + world.vm, records.encode_record(spec))
        world.client.put(records.EXPORTS + world.vm, records.encode_record(before))
        report = records.Report(uuid=world.uuid, generation=1, host="h0", state=records.RunState.RUNNING)
        world.client.put(records.REPORTS + world.vm, records.encode_record(report))
        world.client.put(records.OWNERS + world.vm, records.encode_record(moving))
        arrival = wait_until(lambda: world.read(records.ARRIVALS + world.vm, MigrationTarget), "the host waits for it")
        assert not arrival.problem
        ask_monitor(monitor, "stop")
        ask_monitor(monitor, "migrate", uri=f"tcp:{arrival.address}")
        wait_until(lambda: ask_monitor(monitor, "query-migrate")["status"] == "completed", "it is copied")
    finally:
        source.kill()

    world.pool.close(before.name)
    export = open_export()
    world.pool.process.kill()
    world.client.put(records.EXPORTS + world.vm, records.encode_record(export))
    world.set_phase(Phase.STARTING)
    wait_until(lambda: "guest step take_over failed" in world.host.log.read_text(), "the host has tried")
    world.pool.start()
    world.wait_until(RunState.RUNNING)
    world.wait_for_ticks()
    log = read_disk(world.pool.disk)
    assert {tick.boot for tick in log.ring} == {1}, "the guest was not restarted"
    assert find_flaws(log) == ()

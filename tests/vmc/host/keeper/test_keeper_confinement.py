"""A real guest's QEMU is confined, and is frozen instead of killed when it cannot confirm a pause."""

import json
import os
import signal
import socket
from pathlib import Path

import pytest
from host_rig import SHORT_LEASE, World

from plasmacloud.guests.ticker import find_flaws, read_disk
from plasmacloud.vmc.host.data_dir import file_stem, run_stem
from plasmacloud.vmc.host.qemu.confinement import GuestSandbox, guest_user
from plasmacloud.vmc.model.records import Phase, RunState
from support.wait import wait_until


def status_of(pid: int) -> dict[str, str]:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}


def test_qemu_is_unprivileged_and_cannot_open_keys_or_the_files_of_other_vms(world: World, tmp_path: Path) -> None:
    if gaps := GuestSandbox(world.qemu, world.host.data_dir, "tcg").gaps():
        pytest.skip(gaps[0])
    world.launch()
    status = status_of(world.wait_until(RunState.RUNNING).pid)
    assert status["Uid"].split() == [str(guest_user(file_stem(world.vm, world.uuid)))] * 4
    assert (status["Seccomp"], status["NoNewPrivs"], int(status["CapPrm"], 16)) == ("2", "1", 0)

    def opens(name: str) -> bool:
        node = {"driver": "file", "node-name": "tried", "filename": name, "read-only": True}
        try:
            world.ask_qemu("blockdev-add", **node)
        except Exception as error:  # noqa: BLE001
            assert "Permission denied" in str(error)  # noqa: PT017
            return False
        world.ask_qemu("blockdev-del", **{"node-name": "tried"})
        return True

    other = world.host.data_dir / "vms" / "other-0123abcd.g1.vars"
    other.touch()
    GuestSandbox(world.qemu, world.host.data_dir, "tcg").helper("other-0123abcd", ["true"])
    readable_key = world.host.data_dir / "ca.key"
    readable_key.touch()
    readable_key.chmod(0o644)
    assert opens(f"vms/{file_stem(world.vm, world.uuid)}.console")
    assert not opens(f"vms/{other.name}")
    assert not opens(readable_key.name)


@SHORT_LEASE
def test_a_guest_whose_disk_hangs_survives_the_loss_of_the_lease(world: World) -> None:
    world.launch()
    pid = world.wait_until(RunState.RUNNING).pid
    world.set_phase(Phase.RUNNING)
    world.wait_for_ticks()
    boot = read_disk(world.pool.disk).ring[-1].boot
    stalled = (world.pool.process.pid, world.store.nodes[0].process.pid)
    with socket.socket(socket.AF_UNIX) as monitor:
        monitor.connect(str(world.host.data_dir / "vms" / f"{run_stem(world.vm, world.uuid, world.generation)}.qmp"))
        try:
            for each in stalled:
                os.kill(each, signal.SIGSTOP)
            # Whether `stop` itself waits for the disk depends on QEMU's version. This read blocks every version.
            read = {"execute": "human-monitor-command", "arguments": {"command-line": 'qemu-io disk "read 0 512"'}}
            monitor.sendall(json.dumps({"execute": "qmp_capabilities"}).encode() + json.dumps(read).encode())
            wait_until(lambda: status_of(pid)["State"].startswith("T"), "QEMU is frozen")
        finally:
            for each in stalled:
                os.kill(each, signal.SIGCONT)
    world.wait_for_ticks()
    log = read_disk(world.pool.disk)
    assert (find_flaws(log), log.ring[-1].boot) == ((), boot)

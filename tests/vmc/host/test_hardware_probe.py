"""Which hardware version a host offers, and which one it prepares for a guest that migrates to it."""

import sys
from pathlib import Path

import msgspec
import pytest

from plasmacloud.vmc.host.agent.migration_target import as_running
from plasmacloud.vmc.host.qemu.command_line import UnusableSpecError
from plasmacloud.vmc.host.qemu.hardware_probe import supported_hardware
from plasmacloud.vmc.model.hardware import NEWEST
from plasmacloud.vmc.model.records import Owner, Phase, Report, RunState, VmSpec
from plasmacloud.vmc.qemu_programs import Qemu


def test_a_qemu_without_a_vga_bios_offers_only_version_1(tmp_path: Path) -> None:
    qemu = Qemu(system=Path(sys.executable), version=(8, 2), arguments=("-c", f"print({str(tmp_path)!r})"))
    assert supported_hardware(qemu) == 1
    (tmp_path / "vgabios-stdvga.bin").touch()
    assert supported_hardware(qemu) == NEWEST


@pytest.mark.parametrize(("wanted", "running"), [(2, 1), (1, 2)])
def test_an_arriving_guest_gets_the_version_that_it_runs_with(wanted: int, running: int) -> None:
    spec = VmSpec(name="web", uuid="u", image="ticker", hardware=wanted)
    owner = Owner(uuid="u", generation=3, phase=Phase.MIGRATING, host="h1")
    report = Report(uuid="u", generation=3, host="h1", state=RunState.RUNNING, hardware=running)
    assert as_running(spec, owner, report).hardware == running
    with pytest.raises(UnusableSpecError, match="h1 has not reported"):
        as_running(spec, owner, msgspec.structs.replace(report, generation=2))

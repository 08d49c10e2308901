"""The death of the process that stores a guest's UEFI variables is noticed, also by a later agent."""

from pathlib import Path

import pytest
from host_rig import qemu_or_skip

from plasmacloud.vmc.host.config import StoreConfig
from plasmacloud.vmc.host.data_dir import DataDir
from plasmacloud.vmc.host.firmware.launcher import StateProcesses
from plasmacloud.vmc.host.firmware.ovmf import find_ovmf
from plasmacloud.vmc.host.qemu.confinement import GuestSandbox
from plasmacloud.vmc.model.devices import Devices
from support.wait import DEADLINE_S, wait_until


@pytest.mark.skipif(find_ovmf("uefi") is None, reason="needs the package ovmf")
def test_a_killed_process_is_noticed(tmp_path: Path) -> None:
    data_dir = DataDir(tmp_path)
    sandbox, store = GuestSandbox(qemu_or_skip(), tmp_path, "tcg"), StoreConfig(endpoints=("127.0.0.1:1",))
    agent, next_agent = StateProcesses(data_dir, store, sandbox), StateProcesses(data_dir, store, sandbox)
    agent.start("web-aaaaaaaa.g1", Devices(firmware="uefi"), None)
    (process,) = agent._children
    try:
        assert not next_agent.has_died("web-aaaaaaaa.g1")
        assert not next_agent.has_died("db-bbbbbbbb.g1"), "a guest without such a process"
    finally:
        process.kill()
        process.wait(DEADLINE_S)
    wait_until(lambda: next_agent.has_died("web-aaaaaaaa.g1"), "it is noticed")

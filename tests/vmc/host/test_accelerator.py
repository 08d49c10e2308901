"""The accelerator is proven once for each boot of the machine and each QEMU."""

from pathlib import Path

import msgspec
import pytest
from host_rig import qemu_or_skip

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.host.qemu import accelerator
from plasmacloud.vmc.host.qemu.accelerator import find_accelerator
from plasmacloud.vmc.qemu_programs import Qemu


def test_the_answer_is_remembered_for_this_boot_and_this_qemu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tried: list[str] = []

    def boot(_qemu: Qemu, name: str) -> str:
        tried.append(name)
        return "no tick within 2 s" if name == "kvm" else ""

    monkeypatch.setattr(accelerator, "_boot", boot)
    monkeypatch.setattr(accelerator.os, "access", lambda _path, _mode: True)  # as if there were a /dev/kvm
    qemu = Qemu(system=Path("/usr/bin/qemu-system-x86_64"), version=(10, 0, 2))
    remembered = tmp_path / "accelerator.json"
    assert find_accelerator(qemu, remembered) == "tcg"
    assert find_accelerator(qemu, remembered) == "tcg"
    assert tried == ["kvm", "tcg"]
    find_accelerator(msgspec.structs.replace(qemu, version=(10, 0, 3)), remembered)
    monkeypatch.setattr(accelerator, "boot_id", lambda: "the next one")
    find_accelerator(qemu, remembered)
    assert tried == ["kvm", "tcg"] * 3


def test_an_old_qemu_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="too old"):
        find_accelerator(Qemu(system=Path("/q"), version=(6, 2, 0)), tmp_path / "accelerator.json")


def test_a_qemu_that_runs_no_guest_is_refused_with_its_own_words(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    broken = msgspec.structs.replace(qemu_or_skip(), arguments=("-no-such-option",))
    monkeypatch.setattr(accelerator.os, "access", lambda _path, _mode: False)
    with pytest.raises(ConfigError, match="invalid option"):
        find_accelerator(broken, tmp_path / "accelerator.json")

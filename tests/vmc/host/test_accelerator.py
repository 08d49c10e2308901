"""The accelerator is proven once for each boot of the machine and each QEMU."""

from pathlib import Path

import msgspec
import pytest
from host_rig import qemu_or_skip

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.host.qemu import accelerator
from plasmacloud.vmc.host.qemu.accelerator import Boot, find_accelerator
from plasmacloud.vmc.qemu_programs import Qemu


def test_the_answer_is_remembered_for_this_boot_and_this_qemu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tried: list[str] = []

    def boot(_qemu: Qemu, name: str, _cpu_limit_s: float) -> Boot:
        tried.append(name)
        return Boot("KVM internal error" if name == "kvm" else "")

    monkeypatch.setattr(accelerator, "_boot", boot)
    monkeypatch.setattr(accelerator.os, "access", lambda _path, _mode: True)  # as if there were a /dev/kvm
    qemu = Qemu(system=Path("/usr/bin/qemu-system-x86_64"), version=(10, 0, 2))
    remembered = tmp_path / "accelerator.json"
    assert find_accelerator(qemu, remembered) == "tcg"
    assert find_accelerator(qemu, remembered) == "tcg"
    assert tried == ["tcg", "kvm"]
    find_accelerator(msgspec.structs.replace(qemu, version=(10, 0, 3)), remembered)
    monkeypatch.setattr(accelerator, "boot_id", lambda: "the next one")
    find_accelerator(qemu, remembered)
    assert tried == ["tcg", "kvm"] * 3


@pytest.mark.parametrize(
    ("with_kvm", "chosen"),
    [
        (r"printf 'KVM internal error. Suberror: 1\nLDT=0000\nTR =0000\n' >&2; exec sleep 100", "tcg"),
        ("while :; do :; done", "tcg"),
        ("""sleep 2.5; set -- $(echo "$@" | sed 's/-accel kvm -cpu host/-accel tcg/')""", "kvm"),
    ],
    ids=["the guest dies", "slower than emulation", "a busy machine"],
)
def test_kvm_is_judged_by_its_work_and_not_by_elapsed_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, with_kvm: str, chosen: str
) -> None:
    qemu, wrapper = qemu_or_skip(), tmp_path / "qemu"
    wrapper.write_text(f'#!/bin/sh\ncase "$*" in *"-accel kvm"*) {with_kvm};; esac\nexec {qemu.system} "$@"\n')
    wrapper.chmod(0o755)
    monkeypatch.setattr(accelerator.os, "access", lambda _path, _mode: True)
    assert find_accelerator(msgspec.structs.replace(qemu, system=wrapper), tmp_path / "accelerator.json") == chosen


def test_a_test_of_kvm_that_timed_out_is_repeated_at_the_next_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    outcomes = iter([Boot(), Boot("no tick within 60 s", timed_out=True), Boot(), Boot()])
    monkeypatch.setattr(accelerator, "_boot", lambda *_: next(outcomes))
    monkeypatch.setattr(accelerator.os, "access", lambda _path, _mode: True)
    qemu = Qemu(system=Path("/usr/bin/qemu-system-x86_64"), version=(10, 0, 2))
    assert [find_accelerator(qemu, tmp_path / "accelerator.json") for _ in range(2)] == ["tcg", "kvm"]


def test_an_old_qemu_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="too old"):
        find_accelerator(Qemu(system=Path("/q"), version=(6, 2, 0)), tmp_path / "accelerator.json")


def test_a_broken_qemu_is_refused_with_its_error_message(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    broken = msgspec.structs.replace(qemu_or_skip(), arguments=("-no-such-option",))
    monkeypatch.setattr(accelerator.os, "access", lambda _path, _mode: False)
    with pytest.raises(ConfigError, match="invalid option"):
        find_accelerator(broken, tmp_path / "accelerator.json")


def test_the_operators_choice_replaces_the_test_and_is_not_remembered(tmp_path: Path) -> None:
    qemu, remembered = Qemu(system=tmp_path / "missing", version=(10, 0, 2)), tmp_path / "accelerator.json"
    assert [find_accelerator(qemu, remembered, name) for name in ("kvm", "tcg")] == ["kvm", "tcg"]
    assert not remembered.exists()
    with pytest.raises(ConfigError, match="invalid PLASMA_ACCELERATOR: 'xen'"):
        find_accelerator(qemu, remembered, "xen")

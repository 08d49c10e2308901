"""The choice of the QEMU installation, and the error if there is none."""

import importlib.machinery
from pathlib import Path

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc import qemu_programs
from plasmacloud.vmc.host.qemu.capabilities import InstalledQemu


@pytest.fixture(autouse=True)
def bare_machine(monkeypatch, tmp_path):
    """No QEMU anywhere: an empty PATH, no wheel, nothing unpacked."""
    (tmp_path / "path").mkdir()
    monkeypatch.setenv("PATH", str(tmp_path / "path"))
    monkeypatch.delenv(qemu_programs.VARIABLE, raising=False)
    monkeypatch.setattr(qemu_programs.sys, "prefix", str(tmp_path / "checkout" / ".venv"))
    monkeypatch.setattr(qemu_programs.importlib.util, "find_spec", lambda _: None)


def install(directory: Path, *names: str, says: str = "version 10.0.2 (Debian 1:10.0.2)", status: int = 0) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for name in names:
        (directory / name).write_text(f"#!/bin/sh\necho '{name} {says}'\nexit {status}\n")
        (directory / name).chmod(0o755)


def test_without_qemu_the_error_says_what_to_install():
    with pytest.raises(ConfigError, match="no QEMU found") as raised:
        qemu_programs.find_qemu()
    assert "apt-get install qemu-system-x86" in raised.value.hint


def test_qemu_on_the_path_is_preferred_and_needs_no_arguments(tmp_path):
    install(tmp_path / "path", "qemu-system-x86_64", "qemu-storage-daemon")
    install(tmp_path / "checkout/.qemu/usr/bin", "qemu-system-x86_64")
    qemu = qemu_programs.find_qemu()
    assert qemu.system == tmp_path / "path/qemu-system-x86_64"
    assert qemu.storage == tmp_path / "path/qemu-storage-daemon"
    assert qemu.img is None
    assert qemu.version == (10, 0, 2)
    assert (qemu.arguments, qemu.environment) == ((), {})


def test_a_running_host_notices_an_update_and_ignores_a_broken_program(tmp_path):
    install(tmp_path / "path", "qemu-system-x86_64", says="version 7.2.9")
    installed = InstalledQemu(qemu_programs.find_qemu(), "tcg", tmp_path)
    for says, status in (("version 7.2.10", 0), ("missing library", 127)):
        install(tmp_path / "path", "qemu-system-x86_64", says=says, status=status)
        installed.refresh()
        assert installed.current.qemu.version == (7, 2, 10)


def test_a_qemu_that_does_not_start_is_skipped(tmp_path):
    install(tmp_path / "path", "qemu-system-x86_64", status=1)
    install(tmp_path / "checkout/.qemu/usr/bin", "qemu-system-x86_64")
    (tmp_path / "checkout/.qemu/usr/share/qemu").mkdir(parents=True)
    install(tmp_path / "checkout/.qemu/usr/lib/x86_64-linux-gnu/qemu", "accel-tcg-x86_64.so")
    qemu = qemu_programs.find_qemu()
    assert qemu.source == "unpacked"
    assert qemu.arguments == ("-L", str(tmp_path / "checkout/.qemu/usr/share/qemu"))
    assert qemu.environment["QEMU_MODULE_DIR"].endswith("/x86_64-linux-gnu/qemu")


def test_the_wheel_is_used_where_its_programs_start(tmp_path, monkeypatch):
    spec = importlib.machinery.ModuleSpec(qemu_programs.WHEEL, None, origin=str(tmp_path / "wheel/__init__.py"))
    monkeypatch.setattr(qemu_programs.importlib.util, "find_spec", lambda _: spec)
    install(tmp_path / "wheel/bin", "qemu-system-x86_64", says="", status=127)
    with pytest.raises(ConfigError, match="does not run here"):
        qemu_programs.find_qemu()

    install(tmp_path / "wheel/bin", "qemu-system-x86_64")
    install(tmp_path / "wheel/bin/lib/qemu", "accel-tcg-x86_64.so")
    qemu = qemu_programs.find_qemu()
    assert qemu.source == "wheel"
    assert qemu.environment == {"QEMU_MODULE_DIR": str(tmp_path / "wheel/bin/lib/qemu")}


def test_an_explicit_qemu_directory_has_no_fallback(tmp_path, monkeypatch):
    install(tmp_path / "path", "qemu-system-x86_64")
    monkeypatch.setenv(qemu_programs.VARIABLE, str(tmp_path / "mine"))
    with pytest.raises(ConfigError, match=r"PLASMA_QEMU=.*mine cannot be used"):
        qemu_programs.find_qemu()
    install(tmp_path / "mine/usr/bin", "qemu-system-x86_64")
    assert qemu_programs.find_qemu().system == tmp_path / "mine/usr/bin/qemu-system-x86_64"

"""Chooses between KVM and emulation (TCG) by booting a test guest.

Being able to open /dev/kvm proves nothing: under some hypervisors a nested guest takes seconds to start, or dies. So a
minimal guest must print a tick with each accelerator in turn, within ten times the normal time. The result is cached
until the machine reboots or QEMU changes.
"""

import os
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from plasmacloud.base.boot_id import boot_id
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.process import ManagedProcess
from plasmacloud.vmc.model.hardware import NEWEST, VERSIONS

if TYPE_CHECKING:
    from plasmacloud.vmc.qemu_programs import Qemu

DEADLINES_S: Final = {"kvm": 2.0, "tcg": 30.0}
_CPUS: Final = {"kvm": "host", "tcg": "max"}
_OLDEST: Final = (7, 2)
_POLL_S = 0.01

log = get_logger("keeper")


class _Proof(msgspec.Struct, frozen=True, kw_only=True):
    boot_id: str
    qemu: str
    version: tuple[int, ...]
    accelerator: str


def cpu_model() -> str:
    """Return the CPU model name from /proc/cpuinfo."""
    lines = Path("/proc/cpuinfo").read_text(errors="replace").splitlines()
    return next((line.partition(":")[2].strip() for line in lines if line.startswith("model name")), "")


def find_accelerator(qemu: "Qemu", remembered: Path) -> str:
    """Return ``kvm`` or ``tcg``, cached in the file ``remembered``. Raises `ConfigError` if neither works."""
    if qemu.version < _OLDEST:
        raise ConfigError(f"{qemu} is too old to run VMs", hint=f"{'.'.join(map(str, _OLDEST))} or newer is needed")
    known = _Proof(boot_id=boot_id(), qemu=str(qemu.system), version=qemu.version, accelerator="")
    try:
        before = msgspec.json.decode(remembered.read_bytes(), type=_Proof)
    except (OSError, msgspec.MsgspecError):
        before = known
    if before.accelerator and msgspec.structs.replace(before, accelerator="") == known:
        return before.accelerator
    problem = ""
    for accelerator in ("kvm", "tcg") if os.access("/dev/kvm", os.R_OK | os.W_OK) else ("tcg",):
        began_s = time.monotonic()
        problem = _boot(qemu, accelerator)
        if not problem:
            took_ms = round((time.monotonic() - began_s) * 1000)
            log.info("accelerator verified with a test guest", accelerator=accelerator, first_tick_ms=took_ms)
            remembered.write_bytes(msgspec.json.encode(msgspec.structs.replace(known, accelerator=accelerator)))
            return accelerator
        log.warning("the test guest does not run with this accelerator", accelerator=accelerator, problem=problem)
    raise ConfigError(
        f"{qemu.system} cannot run a test guest: {problem}",
        hint="the machine may be overloaded; otherwise try another QEMU with PLASMA_QEMU=DIRECTORY",
    )


def _boot(qemu: "Qemu", accelerator: str) -> str:
    """Boot the test guest. Return why it did not tick in time, or "" on success."""
    from plasmacloud.guests import ticker

    with tempfile.TemporaryDirectory(prefix="plasma-") as name:
        disk, said = Path(name, "disk"), Path(name, "said")
        disk.write_bytes(ticker.IMAGE.ljust(1 << 20, b"\0"))
        argv = [str(qemu.system), *qemu.arguments, "-nodefaults", "-no-user-config", "-display", "none", "-vga", "none"]
        argv += ["-machine", VERSIONS[NEWEST].machine, "-accel", accelerator, "-cpu", _CPUS[accelerator], "-m", "16"]
        argv += ["-blockdev", f"driver=file,node-name=file,filename={disk}"]
        argv += ["-blockdev", "driver=raw,node-name=disk,file=file", "-device", "virtio-blk-pci,drive=disk"]
        process = ManagedProcess(
            "QEMU", [*argv, "-serial", "stdio"], log_path=said, env={**os.environ, **qemu.environment}
        )
        process.start()
        deadline_s = time.monotonic() + DEADLINES_S[accelerator]
        try:
            while process.running and time.monotonic() < deadline_s:
                if b"T" in said.read_bytes():
                    return ""
                time.sleep(_POLL_S)
            if process.running:
                return f"no tick within {DEADLINES_S[accelerator]:g} s"
            return said.read_text(errors="replace").strip().rpartition("\n")[2] or f"exit {process.returncode}"
        finally:
            process.kill()

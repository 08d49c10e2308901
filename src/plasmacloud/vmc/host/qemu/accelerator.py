"""Chooses between KVM and emulation (TCG) by booting a test guest with both.

Being able to open /dev/kvm proves nothing: under some hypervisors a nested guest dies, or every instruction traps. So a
minimal guest must write to its disk and print a tick. KVM is refused if that takes several times more CPU time than
under emulation. CPU time is compared, not elapsed time, so that a busy or slow machine does not lose KVM. The result is
cached until the machine reboots, QEMU changes or /dev/kvm comes or goes, unless the test of KVM merely timed out.

A keeper never changes its choice, because its running guests can migrate only to the accelerator that they began with.
"""

import math
import os
import re
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from plasmacloud.base.boot_id import boot_id
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.process import ManagedProcess
from plasmacloud.vmc.model.cpu_models import HOST, cpu_option
from plasmacloud.vmc.model.hardware import NEWEST, VERSIONS

if TYPE_CHECKING:
    from plasmacloud.vmc.qemu_programs import Qemu

VARIABLE: Final = "PLASMA_ACCELERATOR"
DEADLINE_S: Final = 60.0
_KVM_CPU_FACTOR: Final = 4.0
_KVM_CPU_AT_LEAST_S: Final = 1.0
_OLDEST: Final = (7, 2)
_POLL_S = 0.01
_TICK: Final = re.compile(rb"^T ?[0-9A-Fa-f]+\r?$", re.MULTILINE)
_KVM_FAILED: Final = re.compile(r"^(KVM internal error|KVM: |error: kvm run failed).*", re.MULTILINE)
"""After these messages QEMU stops the guest, but does not exit."""

log = get_logger("keeper")


class _Proof(msgspec.Struct, frozen=True, kw_only=True):
    boot_id: str
    qemu: str
    version: tuple[int, ...]
    accelerator: str
    has_kvm: bool = True


class Boot(NamedTuple):
    """The outcome of a test boot. ``problem`` is empty if the guest ticked."""

    problem: str = ""
    cpu_s: float = 0.0
    timed_out: bool = False


def cpu_model() -> str:
    """Return the CPU model name from /proc/cpuinfo."""
    lines = Path("/proc/cpuinfo").read_text(errors="replace").splitlines()
    return next((line.partition(":")[2].strip() for line in lines if line.startswith("model name")), "")


def find_accelerator(qemu: "Qemu", remembered: Path, chosen: str = "") -> str:
    """Return ``kvm`` or ``tcg``, cached in the file ``remembered``. Raises `ConfigError` if neither works.

    ``chosen`` is the value of `VARIABLE`, which replaces the test.
    """
    if qemu.version < _OLDEST:
        raise ConfigError(f"{qemu} is too old to run VMs", hint=f"{'.'.join(map(str, _OLDEST))} or newer is needed")
    if chosen in ("kvm", "tcg"):
        log.info(f"using the accelerator in {VARIABLE} without a test", accelerator=chosen)
        return chosen
    if chosen:
        raise ConfigError(f"invalid {VARIABLE}: {chosen!r}", hint="use kvm or tcg, or unset it to test both")
    has_kvm = os.access("/dev/kvm", os.R_OK | os.W_OK)
    known = _Proof(has_kvm=has_kvm, boot_id=boot_id(), qemu=str(qemu.system), version=qemu.version, accelerator="")
    try:
        before = msgspec.json.decode(remembered.read_bytes(), type=_Proof)
    except (OSError, msgspec.MsgspecError):
        before = known
    if before.accelerator and msgspec.structs.replace(before, accelerator="") == known:
        return before.accelerator
    boots = {"tcg": _boot(qemu, "tcg", math.inf)}
    if has_kvm:
        limit_s = math.inf if boots["tcg"].problem else max(_KVM_CPU_AT_LEAST_S, _KVM_CPU_FACTOR * boots["tcg"].cpu_s)
        boots = {"kvm": _boot(qemu, "kvm", limit_s), **boots}
    for accelerator, boot in boots.items():
        if boot.problem:
            log.warning(
                "the test guest does not run with this accelerator", accelerator=accelerator, problem=boot.problem
            )
            continue
        log.info("accelerator verified with a test guest", accelerator=accelerator, cpu_ms=round(boot.cpu_s * 1000))
        if not any(each.timed_out for each in boots.values()):
            remembered.write_bytes(msgspec.json.encode(msgspec.structs.replace(known, accelerator=accelerator)))
        return accelerator
    raise ConfigError(
        f"{qemu.system} cannot run a test guest: {boots['tcg'].problem}",
        hint="the machine may be overloaded; otherwise try another QEMU with PLASMA_QEMU=DIRECTORY",
    )


def _boot(qemu: "Qemu", accelerator: str, cpu_limit_s: float) -> Boot:
    """Boot the test guest until it ticks, fails, or has used ``cpu_limit_s`` of CPU time."""
    from plasmacloud.guests import ticker

    with tempfile.TemporaryDirectory(prefix="plasma-") as name:
        disk, serial, errors = Path(name, "disk"), Path(name, "serial"), Path(name, "errors")
        disk.write_bytes(ticker.IMAGE.ljust(1 << 20, b"\0"))
        serial.touch()
        argv = [str(qemu.system), *qemu.arguments, "-nodefaults", "-no-user-config", "-display", "none", "-vga", "none"]
        argv += ["-machine", VERSIONS[NEWEST].machine, "-accel", accelerator, "-cpu", cpu_option(HOST, accelerator)]
        argv += ["-m", "16", "-blockdev", f"driver=file,node-name=file,filename={disk}"]
        argv += ["-blockdev", "driver=raw,node-name=disk,file=file", "-device", "virtio-blk-pci,drive=disk"]
        process = ManagedProcess(
            "QEMU", [*argv, "-serial", f"file:{serial}"], log_path=errors, env=qemu.full_environment()
        )
        process.start()
        deadline_s = time.monotonic() + DEADLINE_S
        try:
            while process.running:
                cpu_s = _cpu_s(process.pid)
                if failed := _KVM_FAILED.search(errors.read_text(errors="replace")):
                    return Boot(failed[0], cpu_s)
                if _TICK.search(serial.read_bytes()):
                    return Boot("", cpu_s)
                if cpu_s > cpu_limit_s:
                    return Boot(f"it is slower than emulation: no tick after {cpu_s:.1f} s of CPU time", cpu_s)
                if time.monotonic() > deadline_s:
                    return Boot(f"no tick within {DEADLINE_S:g} s", cpu_s, timed_out=True)
                time.sleep(_POLL_S)
            return Boot(errors.read_text(errors="replace").strip().rpartition("\n")[2] or f"exit {process.returncode}")
        finally:
            process.kill()


def _cpu_s(pid: int) -> float:
    """Return the CPU time of a child that has not been reaped. It includes the time spent in the guest."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

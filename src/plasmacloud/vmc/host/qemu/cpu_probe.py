"""Asks QEMU which named CPU models and which further flags this host can provide."""

import os
import re
import subprocess
from pathlib import Path
from typing import Any, Final

import msgspec

from plasmacloud.base.boot_id import boot_id
from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.host.qemu.cpu_flags import offered_flags
from plasmacloud.vmc.model.hardware import NEWEST, VERSIONS
from plasmacloud.vmc.qemu_programs import Qemu

_PROBE_S: Final = 60.0
_VERSIONED: Final = re.compile(r".+-v\d+")
"""Only versioned names mean the same processor in every release of QEMU."""

log = get_logger("agent")


class CpuSupport(msgspec.Struct, frozen=True):
    """The processors that a host can provide."""

    models: tuple[str, ...] = ()  # the 64-bit models that lack no feature here, the one with the most features first
    flags: tuple[str, ...] = ()
    implied_flags: tuple[str, ...] = ()  # the flags that the first model includes


def cpu_vendor() -> str:
    """Return the vendor ID from /proc/cpuinfo, such as ``GenuineIntel``."""
    lines = Path("/proc/cpuinfo").read_text(errors="replace").splitlines()
    return next((line.partition(":")[2].strip() for line in lines if line.startswith("vendor_id")), "")


def probe_cpu(qemu: Qemu, accelerator: str, cache: Path) -> CpuSupport:
    """Return the models and flags that this host provides.

    The result is kept in the file ``cache`` until the machine reboots or QEMU changes.
    """
    key = f"{boot_id()} {qemu.system} {qemu.version} {accelerator}"
    try:
        return msgspec.json.decode(cache.read_bytes(), type=dict[str, CpuSupport])[key]
    except (OSError, KeyError, msgspec.MsgspecError):
        pass
    try:
        support = _probe(qemu, accelerator)
        cache.write_bytes(msgspec.json.encode({key: support}))
    except (OSError, ValueError, KeyError, subprocess.SubprocessError, msgspec.MsgspecError) as error:
        log.warning("cannot list the CPU models; VMs with a named model will not run here", problem=str(error))
        return CpuSupport()
    return support


def _probe(qemu: Qemu, accelerator: str) -> CpuSupport:
    (definitions,) = _ask(qemu, accelerator, [("query-cpu-definitions", {})])
    missing = {
        each["name"]: set(each["unavailable-features"])
        for each in definitions
        if _VERSIONED.fullmatch(each["name"]) and "unavailable-features" in each and not each.get("deprecated")
    }
    families = {_family(name) for name in missing if not missing[name]}
    names = [name for name in missing if _family(name) in families] + (["host"] if accelerator == "kvm" else [])
    expansions = [("query-cpu-model-expansion", {"type": "static", "model": {"name": name}}) for name in names]
    answers = _ask(qemu, accelerator, expansions)
    properties = {name: answer["model"]["props"] for name, answer in zip(names, answers, strict=True)}
    features = {name: {feature for feature, value in properties[name].items() if value is True} for name in names}
    usable = (name for name in names if missing.get(name) == set() and "lm" in features[name])
    models = tuple(sorted(usable, key=lambda name: (len(features[name]), name), reverse=True))
    if not models:
        return CpuSupport()
    # The flags come from the other versions of the best model and, under KVM, from the processor itself.
    best = models[0]
    sources = [name for name in names if name == "host" or _family(name) == _family(best)]
    available = {feature for name in sources for feature in features[name] - missing.get(name, set())}
    flags = offered_flags(available, properties.get("host", properties[best])["vendor"])
    return CpuSupport(models, flags, tuple(flag for flag in flags if flag in features[best]))


def _family(model: str) -> str:
    return model.rpartition("-v")[0]


def _ask(qemu: Qemu, accelerator: str, commands: list[tuple[str, dict[str, Any]]]) -> list[Any]:
    """Run QMP commands in a QEMU whose guest never starts, and return their results."""
    argv = [str(qemu.system), *qemu.arguments, "-nodefaults", "-no-user-config", "-display", "none", "-S", "-m", "16"]
    argv += ["-machine", VERSIONS[NEWEST].machine, "-accel", accelerator, "-qmp", "stdio"]
    script = [("qmp_capabilities", {}), *commands, ("quit", {})]
    lines = b"\n".join(msgspec.json.encode({"execute": name, "arguments": arguments}) for name, arguments in script)
    reading, writing = os.pipe()  # QEMU drops pending commands when its input ends, so the pipe stays open.
    try:
        os.write(writing, lines + b"\n")
        done = subprocess.run(
            argv, stdin=reading, env=qemu.full_environment(), capture_output=True, timeout=_PROBE_S, check=True
        )
    finally:
        os.close(reading)
        os.close(writing)
    replies = [msgspec.json.decode(line) for line in done.stdout.splitlines()]
    return [reply["return"] for reply in replies if "return" in reply or "error" in reply][1 : 1 + len(commands)]

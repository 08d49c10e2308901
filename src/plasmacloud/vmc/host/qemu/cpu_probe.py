"""Asks QEMU which named CPU models this host can provide."""

import os
import re
import subprocess
from pathlib import Path
from typing import Any, Final

import msgspec

from plasmacloud.base.boot_id import boot_id
from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.model.hardware import NEWEST, VERSIONS
from plasmacloud.vmc.qemu_programs import Qemu

_PROBE_S: Final = 60.0
_VERSIONED: Final = re.compile(r".+-v\d+")
"""Only versioned names mean the same processor in every release of QEMU."""

log = get_logger("agent")


def cpu_vendor() -> str:
    """Return the vendor ID from /proc/cpuinfo, such as ``GenuineIntel``."""
    lines = Path("/proc/cpuinfo").read_text(errors="replace").splitlines()
    return next((line.partition(":")[2].strip() for line in lines if line.startswith("vendor_id")), "")


def usable_models(qemu: Qemu, accelerator: str, cache: Path) -> tuple[str, ...]:
    """Return the 64-bit models that lack no feature here, the one with the most features first.

    The result is kept in the file ``cache`` until the machine reboots or QEMU changes.
    """
    key = f"{boot_id()} {qemu.system} {qemu.version} {accelerator}"
    try:
        return msgspec.json.decode(cache.read_bytes(), type=dict[str, tuple[str, ...]])[key]
    except (OSError, KeyError, msgspec.MsgspecError):
        pass
    try:
        models = _probe(qemu, accelerator)
        cache.write_bytes(msgspec.json.encode({key: models}))
    except (OSError, ValueError, KeyError, subprocess.SubprocessError, msgspec.MsgspecError) as error:
        log.warning("cannot list the CPU models; VMs with a named model will not run here", problem=str(error))
        return ()
    return models


def _probe(qemu: Qemu, accelerator: str) -> tuple[str, ...]:
    (definitions,) = _ask(qemu, accelerator, [("query-cpu-definitions", {})])
    names = [
        each["name"]
        for each in definitions
        if _VERSIONED.fullmatch(each["name"]) and each.get("unavailable-features") == [] and not each.get("deprecated")
    ]
    expansions = [("query-cpu-model-expansion", {"type": "static", "model": {"name": name}}) for name in names]
    features = {
        name: {feature for feature, value in answer["model"]["props"].items() if value is True}
        for name, answer in zip(names, _ask(qemu, accelerator, expansions), strict=True)
    }
    usable = (name for name in names if "lm" in features[name])
    return tuple(sorted(usable, key=lambda name: (len(features[name]), name), reverse=True))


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

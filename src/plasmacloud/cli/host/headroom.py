"""The input and output of `plasma host what-if --add`."""

import re
from typing import Final

import click

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.base.units import counted, format_size, parse_size
from plasmacloud.cli.common.cloud.command import CloudSettings
from plasmacloud.cli.common.output import emit, safe

_SIZE: Final = re.compile(r"([0-9]{1,4})v?cpus?,([^,=]+)(?:,disk=([^,=]+))?(?:,pool=([^,=]+))?", re.IGNORECASE)
_ENDS_FIRST: Final = {
    "memory": "memory ends first",
    "vcpus": "vCPUs end first",
    "disk": "disk space ends first",
    "hosts": "a suitable host is missing",
}


def show_headroom(settings: CloudSettings, size: str) -> int:
    """Print how many more VMs of a size fit, and return the exit code."""
    from plasmacloud.vmc.service.headroom import Headroom

    answer = settings.call("GET", "/v1/what-if/add", Headroom, query=_query(size))
    if settings.output != "table":
        emit(answer, settings.output)
    else:
        asked = answer.size
        parts = [counted(asked.cpus, "vCPU"), f"{format_size(asked.memory_mib << 20)} of memory"]
        parts += [f"a disk of {format_size(asked.disk_bytes)}"] if asked.disk_bytes else []
        click.echo(f"more VMs that fit while any one host may die: {answer.count} (each with {', '.join(parts)})")
        click.echo(safe(f"{_ENDS_FIRST[answer.ends_first]}: {answer.why}"))
        for risk in answer.risks:
            click.echo(safe(f"{risk.machine} must not die for another reason: {risk.why}"))
    return ExitCode.OK if answer.count and not answer.risks else ExitCode.FAILED


def _query(size: str) -> dict[str, object]:
    if (match := _SIZE.fullmatch(size.replace(" ", ""))) is None:
        raise click.BadParameter("write it like 2cpu,4GiB or 2cpu,4GiB,disk=40GiB,pool=default", param_hint="--add")
    try:
        memory_bytes, disk_bytes = parse_size(match[2]), parse_size(match[3] or "0B")
    except ConfigError as error:
        raise click.BadParameter(f"{error}: {error.hint}", param_hint="--add") from error
    if not int(match[1]) or memory_bytes < 1 << 20:
        raise click.BadParameter("a VM has at least 1cpu and 1MiB", param_hint="--add")
    memory_mib, pool = -(-memory_bytes >> 20), match[4] or "default"
    return {"cpus": int(match[1]), "memory_mib": memory_mib, "disk_bytes": disk_bytes, "pool": pool}

"""`plasma doctor --bundle`: write a support bundle on a machine of the cluster."""

import asyncio
import os
import tarfile
import time
from pathlib import Path

import click

from plasmacloud.backup.folder import private
from plasmacloud.base.errors import ConfigError, StorageError, reported_as
from plasmacloud.base.units import format_size
from plasmacloud.cli.cluster.maintenance import own_machine
from plasmacloud.cli.cluster.startup import connect
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.local_endpoints import config_file
from plasmacloud.cli.common.output import emit, safe
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.operations.health.bundle import Bundle


def write_bundle(target: Path, output: str) -> None:
    """Write the bundle to a new file, or into the directory ``target``. Raises `PlasmaError`."""
    config = config_file()
    if not os.access(config, os.R_OK):
        raise ConfigError(f"cannot read {config}", hint="collect the bundle as root on a machine of the cluster")
    machine = own_machine(config)
    path = target / time.strftime("plasma-bundle-%Y%m%d-%H%M%S.tar.gz") if target.is_dir() else target
    with reported_as(StorageError, f"cannot write {path}"), open(path, "xb", opener=private) as file:
        try:
            with tarfile.open(fileobj=file, mode="w:gz", compresslevel=6) as archive:
                missing = asyncio.run(_collect(archive, machine))
            file.flush()
        except BaseException:
            path.unlink()
            raise
    if output != "table":
        emit({"file": str(path), "missing": missing}, output)
        return
    without = f", without {', '.join(missing)}" if missing else ""
    click.echo(safe(f"wrote {path} ({format_size(path.stat().st_size)}){without}"))


async def _collect(archive: tarfile.TarFile, machine: MachineConfig) -> dict[str, str]:
    bundle = Bundle(archive, machine, lambda text: errors.say(safe(text)))
    async with connect(machine) as client:
        await bundle.collect(client)
    return bundle.missing

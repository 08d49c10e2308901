"""The ``--from-backup`` option of `plasma cluster init` and `join`."""

import asyncio
import contextlib
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import click
import msgspec

from plasmacloud.backup.coverage import name_sources
from plasmacloud.backup.encryption import read_key
from plasmacloud.backup.lost_disks import declare_disks_lost, forget_directories
from plasmacloud.backup.ownership import ClusterIdentity, ensure_identity, open_for_reading, read_owner
from plasmacloud.backup.reading import open_chunks
from plasmacloud.backup.restore import PointInTime, choose, restore
from plasmacloud.backup.services.machines import AUTHORITY, CONFIG, read_machine_files
from plasmacloud.base.address import Address
from plasmacloud.base.errors import ConfigError, PlasmaError, reported_as
from plasmacloud.base.files.durable_file import create_directory_durably, write_durably
from plasmacloud.base.files.text_file import decode_text
from plasmacloud.base.files.toml_file import parse_toml
from plasmacloud.base.process import ManagedProcess
from plasmacloud.cli.cluster.roles import read_server
from plasmacloud.cli.cluster.server import prepare
from plasmacloud.cli.cluster.startup import connect
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.output import safe
from plasmacloud.client import ClientError
from plasmacloud.cluster.bootstrap import forget_other_machines, mark_restored
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.roles import PEER_PORT
from plasmacloud.control.silence import PAUSED, RESUME_COMMAND, REVIEW_COMMAND, silence

_STORE_START_S: Final = 120.0
_ORIGIN: Final = "restored-from.json"


class _Origin(msgspec.Struct, frozen=True):
    """What `adjust_store` needs to know about the backup. It is kept in a file, because init may be interrupted."""

    cluster: ClusterIdentity | None = None
    point: PointInTime | None = None


class ClusterBackup:
    """A backup destination from which a machine is set up. Methods raise `PlasmaError`."""

    def __init__(self, where: str, key_file: Path | None, s3_credentials: Path | None) -> None:
        self._place = asyncio.run(open_for_reading(where, s3_credentials))
        self._key = None if key_file is None else read_key(key_file)

    def own_files(self, machine: str) -> dict[str, bytes]:
        """Return the backed-up configuration directory of a machine, or nothing if it has no backup."""

        async def read() -> dict[str, bytes]:
            place = self._place.below(f"machines/{machine}")
            if not await place.backups():
                return {}
            async with open_chunks(place, await choose(place, None), self._key, f"machines/{machine}") as reader:
                return await read_machine_files(reader)

        return asyncio.run(read())

    def authority(self, machine: str) -> dict[str, bytes]:
        """Return the CA's certificate and key from any machine's backup, preferring this one, or nothing."""

        async def machines() -> list[str]:
            async with self._place.blobs() as blobs:
                return await blobs.names("machines", folders=True)

        for name in (machine, *asyncio.run(machines())):
            if (files := self.own_files(name)).keys() >= set(AUTHORITY):
                return {each: files[each] for each in AUTHORITY}
        return {}

    def restore_store(self, machine: MachineConfig, name: str | None) -> None:
        """Create the data directory of this machine's store member."""
        chosen = asyncio.run(choose(self._place, name))
        mark_restored(machine)
        later = [each.taken_ns for each in asyncio.run(self._place.backups()) if each.taken_ns > chosen.taken_ns]
        origin = _Origin(
            ClusterIdentity(id=asyncio.run(read_owner(self._place)), store_id=chosen.identity),
            PointInTime(chosen.taken_ns, min(later, default=0)) if name else None,
        )
        write_durably(machine.directory / _ORIGIN, msgspec.json.encode(origin))
        peer, directory = str(Address(machine.address, PEER_PORT)), machine.directory / "store"
        asyncio.run(restore(self._place, chosen, self._key, member=machine.name, data_dir=directory, listen_peer=peer))
        click.echo(f"Restored the store from {chosen.name}.")
        if chosen.warning:
            errors.say(f"Note that {safe(chosen.warning)}. The disaster recovery guide says how to get them back.")


def saved_settings(files: dict[str, bytes]) -> tuple[dict[str, Any], dict[str, dict[str, Any]]]:
    """Return the top-level settings that carry over, as `MachineConfig` fields, and the role tables."""
    values = parse_toml(decode_text(files.get(CONFIG, b"")), f"the backup's {CONFIG}")
    portable = ("insecure", "logs", "log-size", "min-failure-timeout")
    settings = {key.replace("-", "_"): values[key] for key in portable if key in values}
    tables = {role: dict(flags) for role, flags in values.items() if isinstance(flags, dict)}
    for key in ("bootstrap", "join"):
        tables.get("store", {}).pop(key, None)
    tables.get("objects", {}).pop("metadata-endpoints", None)  # The restored store has the link, if it is still valid.
    return settings, tables


def write_files(config: Path, files: dict[str, bytes], *, authority: bool) -> None:
    """Write the backed-up files that belong beside ``config``, keeping any that exist."""
    for name, data in files.items():
        target = config.parent / name
        if name != CONFIG and (authority or name not in AUTHORITY) and not target.exists():
            with reported_as(ConfigError, f"cannot write {target}"):
                create_directory_durably(target.parent)
                write_durably(target, data)


def adjust_store(config: Path, *, disks_lost: bool) -> None:
    """Run the restored store alone, and remove the records that would mislead the other roles."""
    machine, roles = read_server(config)
    prepare(machine)
    origin_file = machine.directory / _ORIGIN
    origin = msgspec.json.decode(origin_file.read_bytes(), type=_Origin) if origin_file.exists() else _Origin()
    argv = next(role.argv for role in roles if role.name == "store")
    store = ManagedProcess("the restored store", list(argv), log_path=machine.run_dir / "restore.log")

    async def adjust() -> Sequence[str]:
        deadline_s = time.monotonic() + _STORE_START_S
        async with connect(machine) as client:
            while store.running and time.monotonic() < deadline_s:
                with contextlib.suppress(ClientError):
                    await silence(client)
                    await ensure_identity(client, origin.cluster)
                    lost = await declare_disks_lost(client, origin.point) if disks_lost else ()
                    await forget_directories(client)
                    await forget_other_machines(client, machine)
                    return lost
                await asyncio.sleep(0.2)
        raise PlasmaError("the restored store did not start", hint=f"see {store.log_path}")

    store.start()
    try:
        lost = asyncio.run(adjust())
    finally:
        store.stop(30.0)
    errors.say(f"Only root has access until you run `{REVIEW_COMMAND}`, because the restore undid later revocations.")
    errors.say(f"The cluster is silent: {PAUSED} are paused until you run `{RESUME_COMMAND}`.")
    if lost:
        errors.say(f"After the other machines have joined, `plasma backup restore-all` restores {name_sources(lost)}.")

"""`plasma cluster join`: add this machine to a cluster."""

import asyncio
import contextlib
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.backup.options import CREDENTIALS, KEY
from plasmacloud.cli.cluster.startup import (
    check_machine,
    check_same_networks,
    connect,
    machine_options,
    network_options,
    own_name,
    parse_roles,
    start,
    zone_option,
)
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import examples

if TYPE_CHECKING:
    from plasmacloud.cluster.machine_config import MachineConfig


@click.command(
    epilog=examples(
        "plasma cluster join TOKEN --systemd",
        "plasma cluster join TOKEN --name n2 --address 10.0.0.2    # in the foreground, until Ctrl-C",
        "plasma cluster join TOKEN --roles host                    # for guests only",
        "plasma cluster join TOKEN --zone room-b",
        "plasma cluster join TOKEN --witness                       # the third vote for two rooms",
    )
)
@click.argument("token")
@machine_options
@network_options
@zone_option
@click.option(
    "--witness",
    is_flag=True,
    help="Only break ties between two servers or rooms. Needs no QEMU and gets no CA key. The default zone is witness.",
)
@click.option("--from-backup", metavar="PLACE", help="Restore this machine's roles and settings from its backup.")
@KEY
@CREDENTIALS
def join(
    *,
    token: str,
    name: str | None,
    address: str | None,
    roles: str | None,
    config: Path,
    data_dir: Path,
    systemd: bool,
    from_backup: str | None,
    key_file: Path | None,
    s3_credentials: Path | None,
    zone: str = "",
    witness: bool = False,
    second_address: str = "",
    storage_address: str = "",
) -> None:
    """Join this machine to the cluster that issued TOKEN, and start it.

    The first three machines run the store; later ones run guests and store disks. If a join is interrupted, run the
    same command again to finish it. A rejected join leaves nothing behind.

    With zones, the store runs on the first machine in each of the first three zones.
    """
    from plasmacloud.base import pki
    from plasmacloud.cluster.closing import with_sign_in
    from plasmacloud.cluster.endpoint_list import write_endpoints
    from plasmacloud.cluster.join.admission import STORE, STORES, check_witness_roles
    from plasmacloud.cluster.join.client import JoiningMachine, ask_to_join
    from plasmacloud.cluster.join.token import decode_token
    from plasmacloud.cluster.machine_config import MachineConfig, read_machine
    from plasmacloud.cluster.machine_file import render, write_machine
    from plasmacloud.cluster.roles import PORTS, WITNESS_PORTS
    from plasmacloud.cluster.store_discovery import CONTACTS_FILE

    known, directory = decode_token(token), config.absolute().parent / "pki"
    began_ns, is_repeated = time.time_ns(), config.exists()
    if is_repeated:
        if pki.fingerprint((directory / "ca.crt").read_bytes()) != known.authority:
            raise ConfigError("this machine belongs to another cluster", hint="first run: plasma cluster leave")
        check_same_networks(read_machine(config, lambda _roles: ())[0], second_address, storage_address)
        if zone or witness:
            say("this machine has already joined, so its zone and roles stay; see: plasma cluster zone --help")
    else:
        if (data_dir / "store").exists():
            raise ConfigError(
                f"{data_dir} contains the store of an earlier cluster", hint="remove it, or choose another --data-dir"
            )
        own, wanted = name or own_name(), parse_roles(roles)
        files, settings, tables = dict[str, bytes](), dict[str, Any](), dict[str, dict[str, Any]]()
        if from_backup is not None:
            from plasmacloud.cli.cluster.from_backup import ClusterBackup, saved_settings, write_files

            if not (files := ClusterBackup(from_backup, key_file, s3_credentials).own_files(own)):
                raise ConfigError(f"{from_backup} has no backup of {own}", hint="check --name, or omit --from-backup")
            settings, tables = saved_settings(files)
            wanted = wanted or tuple(tables)
        if witness:
            wanted, zone = wanted or (STORE,), zone or "witness"
            check_witness_roles(wanted)
        check_machine(wanted, (config.parent, data_dir), systemd=systemd)
        newcomer = JoiningMachine(
            own,
            address or "",
            WITNESS_PORTS if witness else PORTS,
            directory,
            wanted,
            zone,
            witness,
            second_address,
            storage_address,
        )
        answer, found = asyncio.run(ask_to_join(known, newcomer))
        machine = MachineConfig(
            name=own,
            address=found,
            second_address=second_address,
            storage_address=storage_address,
            data_dir=str(data_dir.absolute()),
            pki=str(directory),
            endpoints=answer.endpoints,
            **settings | {"insecure": answer.insecure},
        )
        if zone and not wanted and STORE not in answer.roles:
            say(f"{own} runs no store member: the store gets one in each of {STORES} zones, unless you pass --roles")
        joins = {"store": {"join": answer.endpoints}}
        if files:
            write_files(config, files, authority=False)
        tables = {role: tables.get(role, {}) | joins.get(role, {}) for role in answer.roles}
        write_machine(config, render(machine, with_sign_in(tables) if machine.closed else tables))
        with contextlib.suppress(OSError):  # `start` reports a run directory that cannot be written.
            machine.run_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_endpoints(machine.run_dir / CONTACTS_FILE, answer.contacts)

    async def when_ready(machine: "MachineConfig") -> None:
        click.echo(f"{machine.name} at {machine.address} has joined the cluster; see: plasma cluster members")
        if not is_repeated:
            await _record_join(machine, began_ns)

    start(config, when_ready, systemd=systemd)


async def _record_join(machine: "MachineConfig", began_ns: int) -> None:
    """Add the finished join to the task history, which a machine cannot write before it has joined."""
    from plasmacloud.common.tasks.records import OpenTask, TaskState, new_task
    from plasmacloud.common.tasks.store import commit, saving

    task = OpenTask(new_task("join", machine.name, "host", at_ns=began_ns))
    async with connect(machine) as client:
        await commit(
            client, saving(task.with_result(TaskState.SUCCEEDED, f"joined at {machine.address}", time.time_ns()))
        )

"""`plasma cluster join`: add this machine to a cluster."""

import asyncio
import contextlib
import time
from typing import Any

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.backup.options import CREDENTIALS, KEY
from plasmacloud.cli.cluster.startup import (
    MachineOptions,
    check_machine,
    connect,
    machine_options,
    own_name,
    parse_roles,
    start,
)
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cluster.join.token import JoinToken, decode_token
from plasmacloud.cluster.machine_config import MachineConfig, read_machine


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
@click.option(
    "--witness",
    is_flag=True,
    help="Only break ties between two servers or rooms. Needs no QEMU and gets no CA key. The default zone is witness.",
)
@click.option("--from-backup", metavar="PLACE", help="Restore this machine's roles and settings from its backup.")
@KEY
@CREDENTIALS
def join(*, token: str, witness: bool, **flags: Any) -> None:
    """Join this machine to the cluster that issued TOKEN, and start it.

    The first three machines run the store; later ones run guests and store disks. If a join is interrupted, run the
    same command again to finish it. A rejected join leaves nothing behind.

    With zones, the store runs on the first machine in each of the first three zones. The cluster may add members
    later; see `plasma cluster store`.
    """
    from plasmacloud.base import pki

    given, known = MachineOptions(**flags), decode_token(token)
    began_ns, is_repeated = time.time_ns(), given.config.exists()
    if is_repeated:
        if pki.fingerprint((given.pki / "ca.crt").read_bytes()) != known.authority:
            raise ConfigError("this machine belongs to another cluster", hint="first run: plasma cluster leave")
        given.check_same_networks(read_machine(given.config, lambda _roles: ())[0])
        if given.zone or witness:
            say("this machine has already joined, so its zone and roles stay; see: plasma cluster zone --help")
    else:
        _configure(given, known, witness=witness)

    async def when_ready(machine: MachineConfig) -> None:
        click.echo(f"{machine.name} at {machine.address} has joined the cluster; see: plasma cluster members")
        if not is_repeated:
            await _record_join(machine, began_ns)

    start(given.config, when_ready, systemd=given.systemd)


def _configure(given: MachineOptions, known: JoinToken, *, witness: bool) -> None:
    """Ask the cluster to admit this machine, and write its configuration."""
    from plasmacloud.cluster.closing import with_sign_in
    from plasmacloud.cluster.endpoint_list import write_endpoints
    from plasmacloud.cluster.join.admission import STORE, STORES, check_witness_roles
    from plasmacloud.cluster.join.client import JoiningMachine, ask_to_join
    from plasmacloud.cluster.machine_file import render, write_machine
    from plasmacloud.cluster.roles import PORTS, WITNESS_PORTS
    from plasmacloud.cluster.store_discovery import CONTACTS_FILE

    if (given.data_dir / "store").exists():
        raise ConfigError(
            f"{given.data_dir} contains the store of an earlier cluster", hint="remove it, or choose another --data-dir"
        )
    own, wanted, zone = given.name or own_name(), parse_roles(given.roles), given.zone
    files, settings, tables = dict[str, bytes](), dict[str, Any](), dict[str, dict[str, Any]]()
    if given.from_backup is not None:
        from plasmacloud.cli.cluster.from_backup import ClusterBackup, saved_settings, write_files

        if not (files := ClusterBackup(given.from_backup, given.key_file, given.s3_credentials).own_files(own)):
            raise ConfigError(f"{given.from_backup} has no backup of {own}", hint="check --name, or omit --from-backup")
        settings, tables = saved_settings(files)
        wanted = wanted or tuple(tables)
    if witness:
        wanted, zone = wanted or (STORE,), zone or "witness"
        check_witness_roles(wanted)
    check_machine(wanted, (given.config.parent, given.data_dir), systemd=given.systemd)
    newcomer = JoiningMachine(
        own,
        given.address or "",
        WITNESS_PORTS if witness else PORTS,
        given.pki,
        wanted,
        zone,
        witness,
        given.second_address,
        given.storage_address,
    )
    answer, found = asyncio.run(ask_to_join(known, newcomer))
    machine = given.new_machine(own, found, answer.endpoints, **settings | {"insecure": answer.insecure})
    if zone and not wanted and STORE not in answer.roles:
        say(f"{own} joins without the store role, which goes to the first machine in each of {STORES} zones")
    joins = {"store": {"join": answer.endpoints}}
    if files:
        write_files(given.config, files, authority=False)
    tables = {role: tables.get(role, {}) | joins.get(role, {}) for role in answer.roles}
    write_machine(given.config, render(machine, with_sign_in(tables) if machine.closed else tables))
    with contextlib.suppress(OSError):  # `start` reports a run directory that cannot be written.
        machine.run_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_endpoints(machine.run_dir / CONTACTS_FILE, answer.contacts)


async def _record_join(machine: MachineConfig, began_ns: int) -> None:
    """Add the finished join to the task history, which a machine cannot write before it has joined."""
    from plasmacloud.common.tasks.records import OpenTask, TaskState, new_task
    from plasmacloud.common.tasks.store import commit, saving

    task = OpenTask(new_task("join", machine.name, "host", at_ns=began_ns))
    async with connect(machine) as client:
        await commit(
            client, saving(task.with_result(TaskState.SUCCEEDED, f"joined at {machine.address}", time.time_ns()))
        )

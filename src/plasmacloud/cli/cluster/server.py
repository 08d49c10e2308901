"""`plasma server`: run all roles of this machine."""

import contextlib
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click

from plasmacloud import __version__
from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.units import parse_size
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.log_options import log_options
from plasmacloud.cli.common.options import FILE, option

if TYPE_CHECKING:
    from plasmacloud.cluster.machine_config import MachineConfig
    from plasmacloud.cluster.supervisor.supervisor import Supervisor

_STORE_TIMEOUT_S = 30.0
EXAMPLE = """\
# The roles of this machine. Validate this file with `plasma server --check`.

name = "n1"                     # unique machine name; default: the host name
address = "10.0.0.1"            # where the other machines reach it
second-address = ""             # optional: a second link, which takes over if another link fails
storage-address = ""            # optional: a separate network for VM disks and migrations
data-dir = "/var/lib/plasma"    # all persistent data
pki = "/etc/plasma/pki"         # ca.crt, n1.crt and n1.key: enables TLS on all servers
insecure = false                # true: disk and guest traffic is unencrypted; trusted networks only
endpoints = ["10.0.0.1:2379"]   # initial store members; the others are discovered
moved = []                      # written by `plasma cluster set-address --moved`
logs = "auto"                   # "journal", "files", or "auto": the journal if available
log-size = "50MiB"              # size limit for each role's log files
min-failure-timeout = ""        # optional: "10s" lengthens the leases of storage servers and controllers
require-encryption = false      # true: refuse directories that are not on LUKS

# One table per role. Its keys are the flags of the role's command; most are derived from the settings above.

[store]                         # plasma chainfire serve
bootstrap = true                # create a cluster; or: join = ["10.0.0.2:2379"]
#quota-backend-bytes = "8GiB"

[cluster]                       # the machine API, for health and joins; always runs
#listen = "10.0.0.1:7350"

[pool]                          # plasma pool serve
#name = "default"
#replicas = 2                   # of a new pool; see `plasma pool set`

[host]                          # plasma host run
#memory = "48GiB"               # for guests
#stop-timeout = "5m"

[api]                           # plasma vm serve
#iam = true                     # authorise users by IAM role; the default in a closed cluster

[identity]                      # plasma iam serve

#[network]                      # plasma network serve; needs OVN
#uplink = ["eth2"]

[objects]                       # plasma s3 serve
#data-dir = ["/mnt/a", "/mnt/b"]

#[metrics]                      # plasma flaredb serve; needs the extra `flaredb`

[console]                       # plasma console serve
#iam = true                     # allow remote access; users must sign in

[backup]                        # plasma backup serve
#to = "/mnt/nas/plasma"         # all data; by default, only the store is backed up, into data-dir
#key-file = "/etc/plasma/backup.key"    # from `plasma backup key`; `to` needs it, or unencrypted = true
#every = "6h"

[notify]                        # plasma notify
webhook = ["https://chat.example.org/hooks/SECRET"]
"""


@click.command(
    epilog=examples(
        "plasma server --example > /etc/plasma/server.toml",
        "plasma server --check",
        "plasma server --config n1/server.toml",
    )
)
@option("--config", type=FILE, metavar="FILE", help="Configuration file (TOML).  [default: /etc/plasma/server.toml]")
@option("--check", is_flag=True, help="Validate the file and list its roles without starting them.")
@option("--reload", is_flag=True, help="Make the running `plasma server` reload its configuration.")
@option("--example", is_flag=True, help="Print a commented example configuration.")
@log_options
def server(config: Path | None, check: bool, reload: bool, example: bool, log_level: str, log_format: str) -> None:
    """Run all roles of this machine (store, pool, host, APIs) from one configuration file.

    Roles start in order, each after the previous one is ready, and are restarted if they exit. SIGTERM stops them in
    reverse order, after the guests have migrated or shut down. SIGKILL ends only the supervisor: the roles keep
    running, and the next `plasma server` adopts them.
    """
    if example:
        click.echo(EXAMPLE, nl=False)
        return
    from plasmacloud.cli.cluster.roles import check_notify_urls, read_server
    from plasmacloud.cluster.machine_config import DEFAULT_FILE

    file = config or DEFAULT_FILE
    flags = ("--log-level", log_level, "--log-format", log_format)
    if not check:
        _become_release_in_force(file, (*flags, "--reload") if reload else flags)
    machine, roles = read_server(file)
    if check or reload:
        from plasmacloud.cluster.certificate_renewal import address_warnings, check_addresses

        check_addresses(machine)
        check_notify_urls(roles)
        for warning in address_warnings(machine, (role.argv for role in roles)):
            click.echo(f"warning: {warning}; see `plasma cluster set-address --help`", err=True)
    if check:
        _check_upgrade_path(machine, file)
        click.echo(
            f"{file} is valid: {machine.name} at {machine.address} runs {', '.join(role.name for role in roles)}"
        )
        return
    if reload:
        _reload(machine)
        return
    import asyncio

    from plasmacloud.base.logging import configure_logging

    configure_logging(log_level, log_format)
    prepare(machine)
    if machine.pki:
        from plasmacloud.cluster.certificate_renewal import repair_at_startup

        repair_at_startup(Path(machine.pki), machine.name)
    asyncio.run(make_supervisor(machine, file, flags).run())


def make_supervisor(machine: "MachineConfig", file: Path, flags: Sequence[str] = ()) -> "Supervisor":
    """Return the machine's supervisor. Under systemd, it keeps the unit in line with the configuration."""
    from plasmacloud.base.logging import get_logger
    from plasmacloud.cli.cluster.roles import read_server, unit_drop_in
    from plasmacloud.cluster import systemd
    from plasmacloud.cluster.supervisor.peer_wait import follow_peers
    from plasmacloud.cluster.supervisor.release_switch import ReleaseSwitch
    from plasmacloud.cluster.supervisor.supervisor import Role, Supervisor

    def read() -> list[Role]:
        roles = read_server(file)[1]
        try:
            if systemd.is_this_process() and systemd.write_extras(unit_drop_in(roles)):
                systemd.control("daemon-reload")
        except (OSError, PlasmaError) as error:
            get_logger("server").warning("cannot update the systemd unit", reason=str(error))
        return roles

    return Supervisor(
        machine.name,
        read,
        machine.run_dir,
        log_bytes=log_bytes(machine),
        peers=lambda: follow_peers(machine),
        switch=ReleaseSwitch(machine.run_dir, file, flags),
    )


def _become_release_in_force(file: Path, flags: Sequence[str]) -> None:
    """Re-execute this command with the machine's release, if that is another installation.

    After `upgrade-machine`, the systemd unit still points to the original installation. Raises `ConfigError`.
    """
    from plasmacloud.cluster.machine_config import read_machine
    from plasmacloud.cluster.supervisor.machine_state import running_supervisor
    from plasmacloud.cluster.supervisor.release_switch import ReleaseSwitch
    from plasmacloud.cluster.supervisor.releases import LINK, ORIGINAL_PYTHON
    from plasmacloud.operations.maintenance.installation import follow_debian_upgrade

    machine, _ = read_machine(file, lambda _roles: ())
    with contextlib.suppress(OSError):  # The caller reports a data directory that it cannot use.
        if ORIGINAL_PYTHON not in os.environ and not running_supervisor(machine.run_dir):  # This is a fresh start.
            follow_debian_upgrade(machine.run_dir, machine.directory / "releases")
    switch = ReleaseSwitch(machine.run_dir, file, flags)
    if (release := switch.wanted()).python != sys.executable:
        try:
            switch.execute(release)
        except ConfigError as error:
            hint = f"remove {machine.run_dir / LINK} to run this installation instead"
            raise ConfigError(str(error), hint=hint) from error


def _check_upgrade_path(machine: "MachineConfig", file: Path) -> None:
    """If the machine is running another release, raise `PlasmaError` unless it may switch to this one.

    The `upgrade-machine` of every release runs the new release's ``--check`` before it drains the machine.
    """
    import asyncio

    from plasmacloud.cluster.supervisor.machine_state import read_state, running_supervisor

    async def check() -> None:
        from plasmacloud.base.tls import ClientTls
        from plasmacloud.client import Client
        from plasmacloud.operations.maintenance.upgrade_path import require_path

        tls = None if machine.tls is None else ClientTls(machine.tls)
        async with Client(f"@{machine.endpoints_file}", tls=tls, timeout=_STORE_TIMEOUT_S) as client:
            await require_path(client, __version__, machine.run_dir)

    state = None
    with contextlib.suppress(OSError):  # Any user may validate the file.
        state = read_state(machine.run_dir) if running_supervisor(machine.run_dir) else None
    if state is None or state.program == __version__ or not any(role.pid for role in state.roles):
        return
    if Path(state.release.environment) != Path(sys.prefix).resolve():
        from plasmacloud.cluster.machine_config import read_machine
        from plasmacloud.operations.maintenance.old_settings import check_old_settings

        asyncio.run(check())
        check_old_settings(*read_machine(file, lambda _roles: ()), state.program)


def _reload(machine: "MachineConfig") -> None:
    import signal

    from plasmacloud.cluster.supervisor.machine_state import running_supervisor

    pid = running_supervisor(machine.run_dir)
    if not pid:
        raise PlasmaError("`plasma server` is not running on this machine")
    os.kill(pid, signal.SIGUSR1)


def prepare(machine: "MachineConfig") -> None:
    """Create the run directory, the store endpoints file and the machine's release if missing. Raises `ConfigError`."""
    from plasmacloud.cluster.endpoint_list import read_endpoints, write_endpoints
    from plasmacloud.operations.maintenance.installation import adopt_packaged_release

    file = machine.endpoints_file
    try:
        machine.run_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not read_endpoints(file):
            write_endpoints(file, machine.endpoints)
    except OSError as error:
        raise ConfigError(
            f"cannot write to {error.filename}: {error.strerror}", hint="set data-dir to a writable directory"
        ) from error
    adopt_packaged_release(machine.run_dir, machine.directory / "releases")


def log_bytes(machine: "MachineConfig") -> int:
    """Return the size limit for each role's log, or 0 if roles inherit this process's output."""
    journal = machine.logs == "journal" or (machine.logs == "auto" and "JOURNAL_STREAM" in os.environ)
    return 0 if journal else parse_size(machine.log_size)

"""`plasma server`: run everything that this machine is there for."""

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.log_options import log_options

if TYPE_CHECKING:
    from plasmacloud.cluster.machine_config import MachineConfig

EXAMPLE = """\
# What this machine does for its cloud. `plasma server --check` finds mistakes.

name = "n1"                     # of this machine; no other may have it. If not given: its host name
address = "10.0.0.1"            # where the other machines reach it
data-dir = "/var/lib/plasma"    # everything that it keeps
pki = "/etc/plasma/pki"         # ca.crt, n1.crt and n1.key: all servers speak TLS. Without it they do not
insecure = false                # true: disks and guests cross the network in plain text; it has to be safe
endpoints = ["10.0.0.1:2379"]   # members of the store, to begin with; the machine finds the others
logs = "auto"                   # "journal", "files", or whichever there is
log-size = "50MiB"              # for the log of each role, in files

# A table for each role. Its keys are the flags of the command; most follow from what stands above.

[store]                         # plasma chainfire serve
bootstrap = true                # found a cluster; or: join = ["10.0.0.2:2379"]
#quota-backend-bytes = "8GiB"

[cluster]                       # this machine's own API: how it is, and joining. Always there
#listen = "10.0.0.1:7350"

[pool]                          # plasma pool serve
#name = "default"

[host]                          # plasma host run
#memory = "48GiB"               # for guests
#stop-timeout = "30s"

[api]                           # plasma vm serve
#iam = true                     # let people in as their roles say, in place of certificates

[identity]                      # plasma iam serve

#[network]                      # plasma network serve; needs OVN
#uplink = ["eth2"]

[objects]                       # plasma s3 serve
#data-dir = ["/mnt/a", "/mnt/b"]

#[metrics]                      # plasma flaredb serve; needs the extra `flaredb`

[console]                       # plasma console serve
#iam = true                     # for other machines, too; whoever comes signs in

[backup]                        # plasma backup serve
#to = "/mnt/nas/plasma"         # if not given: in data-dir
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
@click.option(
    "--config",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="What this machine runs, in TOML.  [default: /etc/plasma/server.toml]",
)
@click.option("--check", is_flag=True, help="Find the mistakes in the file, say what would run, and start nothing.")
@click.option("--reload", is_flag=True, help="Have the `plasma server` that runs here take up changes of the file.")
@click.option("--example", is_flag=True, help="Print a file with comments.")
@log_options
def server(config: Path | None, check: bool, reload: bool, example: bool, log_level: str, log_format: str) -> None:
    """Run everything that this machine is there for, from one file: store, pool, host, APIs.

    The roles start in order, each when the one before it is ready. One that ends is started again. SIGTERM stops them
    in reverse order: guests power down and start on other machines. SIGKILL ends this process only: everything goes on,
    and the next `plasma server` looks after it.
    """
    if example:
        click.echo(EXAMPLE, nl=False)
        return
    from plasmacloud.cli.cluster.roles import read_server
    from plasmacloud.cluster.machine_config import DEFAULT_FILE

    file = config or DEFAULT_FILE
    if not check:
        _become_accepted_release(file)
    machine, roles = read_server(file)
    if check:
        click.echo(
            f"{file} is right: {machine.name} at {machine.address} runs {', '.join(role.name for role in roles)}"
        )
        return
    if reload:
        _reload(machine)
        return
    import asyncio

    from plasmacloud.base.logging import configure_logging
    from plasmacloud.cluster.supervisor.supervisor import Supervisor

    configure_logging(log_level, log_format)
    prepare(machine)
    supervisor = Supervisor(machine.name, lambda: read_server(file)[1], machine.run_dir, log_bytes=log_bytes(machine))
    asyncio.run(supervisor.run())


def _become_accepted_release(file: Path) -> None:
    """After `plasma upgrade` the machine's unit still names the first installation. Raises `ConfigError`."""
    from plasmacloud.base.errors import ConfigError
    from plasmacloud.cluster.machine_config import read_machine
    from plasmacloud.cluster.supervisor.releases import LINK, accepted_release

    machine, _ = read_machine(file, lambda _roles: ())
    python = accepted_release(machine.run_dir).python
    if python != sys.executable:
        try:
            os.execv(python, [python, "-m", "plasmacloud", *sys.argv[1:]])
        except OSError as error:
            hint = f"remove {machine.run_dir / LINK} to run this installation in its place"
            raise ConfigError(f"cannot run {python}, this machine's release: {error.strerror}", hint=hint) from error


def _reload(machine: "MachineConfig") -> None:
    import signal

    from plasmacloud.base.errors import PlasmaError
    from plasmacloud.cluster.supervisor.machine_state import running_supervisor

    pid = running_supervisor(machine.run_dir)
    if not pid:
        raise PlasmaError("no `plasma server` runs here")
    os.kill(pid, signal.SIGUSR1)


def prepare(machine: "MachineConfig") -> None:
    """Write down where the store is, unless that is known already. Raises `ConfigError`."""
    from plasmacloud.base.errors import ConfigError
    from plasmacloud.cluster.endpoint_list import read_endpoints, write_endpoints

    file = machine.endpoints_file
    try:
        machine.run_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not read_endpoints(file):
            write_endpoints(file, machine.endpoints)
    except OSError as error:
        raise ConfigError(
            f"cannot write to {error.filename}: {error.strerror}", hint="data-dir names a directory of your own"
        ) from error


def log_bytes(machine: "MachineConfig") -> int:
    """Limit for the log of each role; 0: they write to where this process does."""
    from plasmacloud.base.units import parse_size

    journal = machine.logs == "journal" or (machine.logs == "auto" and "JOURNAL_STREAM" in os.environ)
    return 0 if journal else parse_size(machine.log_size)

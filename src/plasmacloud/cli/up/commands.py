"""`plasma up`: run a three-node cluster on this machine until Ctrl-C."""

import asyncio
import fcntl
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import FOLDER, option
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.common.settings import Settings, cluster_command, duration_option
from plasmacloud.local_cluster.data_services import data_servers
from plasmacloud.local_cluster.iam import identity_server
from plasmacloud.local_cluster.pki import prepare
from plasmacloud.local_cluster.plan import (
    check_ports,
    load_plan,
    save_plan,
)
from plasmacloud.local_cluster.reporter import Table
from plasmacloud.local_cluster.supervisor import Supervisor


class TerminalReporter:
    """Prints messages to standard error, and the cluster's description in the format ``output``."""

    say = staticmethod(say)

    def __init__(self, output: str) -> None:
        self._output = output

    def describe(self, document: Mapping[str, Any], tables: Sequence[Table]) -> None:
        """Print the tables or the document, and flush, since scripts wait for it while the command keeps running."""
        if self._output == "table":
            for each in tables:
                table(*each)
        else:
            emit(document, self._output)
        sys.stdout.flush()


@click.command(
    epilog=examples(
        "plasma up",
        "plasma up --tls",
        "plasma up --election                               # and leader election, with its own PostgreSQL",
        "plasma up --vms                                    # and three VM hosts",
        "plasma up --iam                                    # and an identity server",
        "plasma up --data-dir /var/lib/plasma --port-base 12379",
        "plasma up -o json > cluster.json &                 # for scripts: written when the cluster is ready",
    )
)
@option(
    "--data-dir",
    type=FOLDER,
    default=Path("plasma-data"),
    help="Directory for data, logs and addresses; later runs reuse it.",
)
@option(
    "--port-base",
    type=click.IntRange(1, 65000),
    metavar="PORT",
    help="Listen on PORT, PORT+1, PORT+10, PORT+11, PORT+20 and PORT+21 instead of 2379, 2380, 22379, …; with --vms "
    "also on PORT+22, with --iam on PORT+3, with --s3 and --flaredb on ports up to PORT+27.",
)
@option(
    "--tls",
    is_flag=True,
    help="Use mutual TLS for clients and between nodes; certificates are created in DATA_DIR/pki.",
)
@duration_option("--ready-timeout", default="2m", help="Start-up timeout.")
@option(
    "--election",
    "with_election",
    is_flag=True,
    help="Also start PostgreSQL (in the data directory) and two election servers for `plasma ha`.",
)
@option(
    "--vms", is_flag=True, help="Also start three VM hosts and their storage, each with its own network and processes."
)
@option("--iam", "with_iam", is_flag=True, help="Also start an identity server, for `plasma login`.")
@option(
    "--sign-in/--no-sign-in",
    default=None,
    help="With --vms: require a sign-in at the web console, and print a link for it.  [default: yes, except for "
    "scripts, which use -o json or yaml]",
)
@option("--s3", is_flag=True, help="Also start three LightningStor servers, from port 9000.")
@option("--flaredb", is_flag=True, help="Also start three FlareDB servers, from port 7400.")
@cluster_command
def up(
    settings: Settings,
    data_dir: Path,
    port_base: int | None,
    tls: bool,
    ready_timeout: float,
    with_election: bool,
    vms: bool,
    with_iam: bool,
    sign_in: bool | None,
    s3: bool,
    flaredb: bool,
) -> None:
    """Start a three-node cluster on this machine and keep it running until Ctrl-C.

    The first run creates the data directory, and later runs reuse it. Crashed nodes are restarted. To watch the cluster
    survive a failure, run `kill -9 PID` on a node. A cluster that was once started with --tls keeps using TLS.

    Without --tls, every user of this machine can reach the store. For a cluster that is closed to them, use `plasma
    cluster init`.
    """
    reporter = TerminalReporter(settings.output)
    services = ["s3"] * s3 + ["flaredb"] * flaredb
    if vms:
        if tls or with_election:
            raise click.UsageError("--vms cannot be combined with --tls or --election")
        from plasmacloud.local_cluster.vm_hosts import up_vms

        with _only_one(data_dir):
            code = up_vms(
                data_dir,
                port_base,
                ready_timeout_s=ready_timeout,
                reporter=reporter,
                iam=with_iam,
                sign_in=settings.output == "table" if sign_in is None else sign_in,
                services=services,
            )
        click.get_current_context().exit(code)
    if sign_in:
        raise click.UsageError("--sign-in needs --vms, which starts the web console")
    with _only_one(data_dir):
        plan, existed = load_plan(data_dir, port_base, tls=tls)
        check_ports(plan, fixed=existed)
        election = None
        if with_election:
            from plasmacloud.local_cluster.election import ElectionServices

            election = ElectionServices(data_dir, port_base, reporter)
        if not existed or tls:
            save_plan(plan, data_dir)
        files = prepare(plan, data_dir) if plan.tls else None
        iam = identity_server(plan.endpoints, data_dir, reporter, files) if with_iam else None
        data = data_servers(services, plan.endpoints, data_dir, reporter, tls=plan.tls)
        say(f"{'continuing with' if existed else 'creating'} the cluster in {data_dir}")
        supervisor = Supervisor(
            plan,
            data_dir,
            ready_timeout_s=ready_timeout,
            reporter=reporter,
            tls=files,
            election=election,
            iam=iam,
            data=data,
        )
        code = asyncio.run(supervisor.run())
    click.get_current_context().exit(code)


@contextmanager
def _only_one(data_dir: Path) -> Iterator[None]:
    """Lock the data directory against other `plasma up` processes."""
    with reported_as(ConfigError, f"cannot use the data directory {data_dir}"):
        data_dir.mkdir(parents=True, exist_ok=True)
        lock = (data_dir / "up.lock").open("w")
    with lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            raise ConfigError(
                f"another `plasma up` is using {data_dir}", hint="stop it, or choose another --data-dir"
            ) from None
        yield

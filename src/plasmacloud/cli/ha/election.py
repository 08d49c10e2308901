"""`plasma election`: run an election server (`serve`) or print the SQL that creates its tables (`schema`)."""

from pathlib import Path
from typing import Any

import click

from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.log_options import log_options
from plasmacloud.cli.common.server_options import max_stale_option
from plasmacloud.cli.common.settings import Duration, Settings, Size

FILE = click.Path(dir_okay=False, path_type=Path)


@click.group(
    cls=LazyGroup,
    epilog=examples("plasma election serve --id n1 --listen 127.0.0.1:8997 --backend postgres://ha@127.0.0.1/ha"),
)
def election() -> None:
    """Run leader election on PostgreSQL, ChainFire or etcd. Use `plasma ha` to monitor and manage it."""


@election.command(
    epilog=examples(
        "plasma election serve --id n1 --listen 127.0.0.1:8997 --backend postgres://ha@127.0.0.1/ha",
        "plasma election serve --id n2 --listen 127.0.0.1:8998 --backend postgres://ha@127.0.0.1/ha --campaign 200ms",
        "plasma election serve --id n1 --listen 10.0.0.1:8997 --backend postgres://ha@db1,db2/ha \\",
        "  --tls-cert n1.pem --tls-key n1.key --token-file token --min-sync-replicas 1 \\",
        "  --on-elected 'systemctl start app' --on-deposed 'systemctl stop app'",
        "plasma election serve --id n1 --backend postgres://ha@127.0.0.1/ha --iam --endpoints 10.0.0.1:2379",
    )
)
@click.option("--id", "node_id", required=True, metavar="NAME", help="Node name, unique within the election.")
@click.option("--listen", default="127.0.0.1:8997", show_default=True, metavar="HOST:PORT", help="HTTP listen address.")
@click.option(
    "--backend",
    required=True,
    metavar="URL",
    help="Backend URL: postgres://user@host/database or etcd://host:2379. Pass a password in "
    "PLASMA_ELECTION_SERVE_BACKEND, PGPASSWORD or ~/.pgpass rather than on the command line.",
)
@click.option("--election", "name", default="default", show_default=True, help="Name of the election.")
@click.option(
    "--campaign",
    type=Duration(),
    metavar="TIME",
    help="Poll for the lock at this interval. By default the node waits in the lock queue, which is faster.",
)
@click.option("--keepalive", type=Duration(), default="500ms", show_default=True, help="Leader keepalive interval.")
@click.option(
    "--demote-after",
    type=Duration(),
    default="1s",
    show_default=True,
    help="A leader steps down when its last acknowledged keepalive was sent this long ago.",
)
@click.option(
    "--session-timeout",
    type=Duration(),
    default="1500ms",
    show_default=True,
    help="The database releases the lock of an unresponsive leader after this long.",
)
@click.option(
    "--lock-timeout",
    type=Duration(),
    default="500ms",
    show_default=True,
    help="Rejoin the lock queue after this long, so that a frozen node cannot block the others.",
)
@click.option(
    "--quorum-monitor-interval", type=Duration(), default="500ms", show_default=True, help="Quorum probe interval."
)
@click.option(
    "--quorum-lost-after",
    type=Duration(),
    default="2s",
    show_default=True,
    help="Report the quorum as lost after this long without a successful probe.",
)
@click.option(
    "--min-sync-replicas",
    type=click.IntRange(min=0),
    default=0,
    show_default=True,
    help="Report the quorum as lost if the database has fewer synchronous replicas.",
)
@click.option(
    "--max-lag",
    type=Size(),
    default="16MiB",
    show_default=True,
    help="Replica lag above which the quorum is degraded and manual failover is refused. 0 disables the limit.",
)
@click.option(
    "--advertise", default="", metavar="URL", help="URL at which others reach this node, if it differs from --listen."
)
@click.option("--peer", multiple=True, metavar="URL", help="Another server to query for split brain. May be repeated.")
@click.option("--token-file", type=FILE, help="Require the bearer token in this file for requests that change state.")
@click.option("--tls-cert", type=FILE, help="Serve TLS with this certificate (PEM).")
@click.option("--tls-key", type=FILE, help="Private key for --tls-cert.")
@click.option(
    "--client-ca",
    type=FILE,
    help="Accept client certificates from this CA instead of a token. With --iam, verify certificate-bound tokens.",
)
@click.option("--iam", is_flag=True, help="Authenticate callers with IAM and authorize them by role (see plasma iam).")
@max_stale_option
@click.option(
    "--endpoints",
    metavar="HOST:PORT,…",
    help="With --iam: endpoints of the ChainFire cluster that holds IAM data. [default: the global --endpoints]",
)
@click.option(
    "--on-elected", default="", metavar="CMD|URL", help="Command to run, or URL to POST to, on becoming leader."
)
@click.option(
    "--on-deposed", default="", metavar="CMD|URL", help="Command to run, or URL to POST to, on losing leadership."
)
@click.option("--hook-timeout", type=Duration(), default="5s", show_default=True, help="Time limit for each hook.")
@click.option("--insecure", is_flag=True, help="Allow remote clients without TLS or without authentication.")
@log_options
def serve(
    *,
    node_id: str,
    listen: str,
    backend: str,
    name: str,
    campaign: float | None,
    keepalive: float,
    demote_after: float,
    session_timeout: float,
    lock_timeout: float,
    quorum_monitor_interval: float,
    quorum_lost_after: float,
    min_sync_replicas: int,
    max_lag: int,
    iam: bool,
    max_stale_s: float,
    endpoints: str | None,
    log_level: str,
    log_format: str,
    **rest: Any,
) -> None:
    """Run an election server, which contends for leadership, monitors the database and serves the HTTP API.

    The log goes to stderr. On SIGTERM or SIGHUP the server resigns and then finishes the requests in progress. Exit
    codes: 0 stopped; 6 invalid configuration, or rejected by the database (password, privileges, version); 130
    interrupted by a second signal.
    """
    from plasmacloud.base.descriptors import raise_descriptor_limit
    from plasmacloud.base.logging import configure_logging
    from plasmacloud.election.server.config import make_config
    from plasmacloud.election.server.process import run
    from plasmacloud.election.server.quorum import Limits
    from plasmacloud.election.timers import Timers

    configure_logging(log_level, log_format)
    raise_descriptor_limit()
    timers = Timers(
        campaign=campaign,
        keepalive=keepalive,
        demote_after=demote_after,
        session_timeout=session_timeout,
        lock_timeout=lock_timeout,
    )
    limits = Limits(
        min_sync_replicas=min_sync_replicas,
        max_lag_bytes=max_lag,
        lost_after_s=max(quorum_lost_after, 2 * quorum_monitor_interval),
    )
    config = make_config(
        node_id=node_id,
        listen=listen,
        backend=backend,
        election=name,
        timers=timers,
        limits=limits,
        monitor_interval_s=quorum_monitor_interval,
        peers=rest.pop("peer"),
        hook_timeout_s=rest.pop("hook_timeout"),
        identified=iam,
        **rest,
    )
    root = click.get_current_context().find_object(Settings)
    assert root is not None, "the root command must have created the settings"
    run(config, root.with_endpoints(endpoints).client_maker(service=True) if iam else None, max_stale_s=max_stale_s)


@election.command(epilog=examples("plasma election schema --role ha | psql postgres://postgres@db1/ha"))
@click.option("--role", required=True, metavar="NAME", help="Database role that the election servers use.")
def schema(role: str) -> None:
    """Print the SQL that creates the election tables and grants a role the minimum privileges.

    Have a database administrator run it if the servers' role is not allowed to create tables.
    """
    from plasmacloud.election.schema import administrators_sql

    click.echo(administrators_sql(role), nl=False)

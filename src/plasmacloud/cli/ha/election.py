"""`plasma election`: run an election server (`serve`) or print the SQL that creates its tables (`schema`)."""

from typing import Any

import click

from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.log_options import log_options
from plasmacloud.cli.common.options import FILE, address_option, option
from plasmacloud.cli.common.server_options import max_stale_option
from plasmacloud.cli.common.settings import Duration, Size, duration_option, root_settings

_TIMERS = ("campaign", "keepalive", "demote_after", "session_timeout", "lock_timeout")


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
@option("--id", "node_id", required=True, metavar="NAME", help="Node name, unique within the election.")
@address_option("--listen", default="127.0.0.1:8997", help="HTTP listen address.")
@option(
    "--backend",
    required=True,
    metavar="URL",
    help="Backend URL: postgres://user@host/database or etcd://host:2379. Pass a password in "
    "PLASMA_ELECTION_SERVE_BACKEND, PGPASSWORD or ~/.pgpass rather than on the command line.",
)
@option("--election", "name", default="default", help="Name of the election.")
@duration_option(
    "--campaign",
    help="Poll for the lock at this interval. By default the node waits in the lock queue, which is faster.",
)
@option("--keepalive", type=Duration(), default="500ms", help="Leader keepalive interval.")
@option(
    "--demote-after",
    type=Duration(),
    default="1s",
    help="A leader steps down when its last acknowledged keepalive was sent this long ago.",
)
@option(
    "--session-timeout",
    type=Duration(),
    default="1500ms",
    help="The database releases the lock of an unresponsive leader after this long.",
)
@option(
    "--lock-timeout",
    type=Duration(),
    default="500ms",
    help="Rejoin the lock queue after this long, so that a frozen node cannot block the others.",
)
@option("--quorum-monitor-interval", type=Duration(), default="500ms", help="Quorum probe interval.")
@option(
    "--quorum-lost-after",
    type=Duration(),
    default="2s",
    help="Report the quorum as lost after this long without a successful probe.",
)
@option(
    "--min-sync-replicas",
    type=click.IntRange(min=0),
    default=0,
    show_default=True,
    help="Report the quorum as lost if the database has fewer synchronous replicas.",
)
@option(
    "--max-lag",
    type=Size(),
    default="16MiB",
    help="Replica lag above which the quorum is degraded and manual failover is refused. 0 disables the limit.",
)
@option(
    "--advertise", default="", metavar="URL", help="URL at which others reach this node, if it differs from --listen."
)
@option("--peer", multiple=True, metavar="URL", help="Another server to query for split brain. May be repeated.")
@option("--token-file", type=FILE, help="Require the bearer token in this file for requests that change state.")
@option("--tls-cert", type=FILE, help="Serve TLS with this certificate (PEM).")
@option("--tls-key", type=FILE, help="Private key for --tls-cert.")
@option(
    "--client-ca",
    type=FILE,
    help="Accept client certificates from this CA instead of a token. With --iam, verify certificate-bound tokens.",
)
@option("--iam", is_flag=True, help="Authenticate callers with IAM and authorize them by role (see plasma iam).")
@max_stale_option
@option(
    "--endpoints",
    metavar="HOST:PORT,…",
    help="With --iam: endpoints of the ChainFire cluster that holds IAM data. [default: the global --endpoints]",
)
@option("--on-elected", default="", metavar="CMD|URL", help="Command to run, or URL to POST to, on becoming leader.")
@option("--on-deposed", default="", metavar="CMD|URL", help="Command to run, or URL to POST to, on losing leadership.")
@option("--hook-timeout", type=Duration(), default="5s", help="Time limit for each hook.")
@option("--insecure", is_flag=True, help="Allow remote clients without TLS or without authentication.")
@log_options
def serve(
    *,
    name: str,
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
    timers = Timers(**{timer: rest.pop(timer) for timer in _TIMERS})
    limits = Limits(
        min_sync_replicas=min_sync_replicas,
        max_lag_bytes=max_lag,
        lost_after_s=max(quorum_lost_after, 2 * quorum_monitor_interval),
    )
    config = make_config(
        election=name,
        timers=timers,
        limits=limits,
        monitor_interval_s=quorum_monitor_interval,
        peers=rest.pop("peer"),
        hook_timeout_s=rest.pop("hook_timeout"),
        identified=iam,
        **rest,
    )
    root = root_settings()
    run(config, root.with_endpoints(endpoints).client_maker(service=True) if iam else None, max_stale_s=max_stale_s)


@election.command(epilog=examples("plasma election schema --role ha | psql postgres://postgres@db1/ha"))
@option("--role", required=True, metavar="NAME", help="Database role that the election servers use.")
def schema(role: str) -> None:
    """Print the SQL that creates the election tables and grants a role the minimum privileges.

    Have a database administrator run it if the servers' role is not allowed to create tables.
    """
    from plasmacloud.election.schema import administrators_sql

    click.echo(administrators_sql(role), nl=False)

"""``plasma chainfire serve``: run one ChainFire member in the foreground."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.text_file import decode_text
from plasmacloud.cli.chainfire import etcd_flags
from plasmacloud.cli.chainfire.etcd_flags import EtcdStyleCommand, split_list
from plasmacloud.cli.chainfire.etcd_values import ByteSize, Interval, QuotaSize, Timer
from plasmacloud.cli.common.log_options import log_options
from plasmacloud.cli.common.settings import Duration, Size
from plasmacloud.cli.common.user_options import Seconds

if TYPE_CHECKING:
    from plasmacloud.chainfire.replica.auto_compaction import Retention

Command = TypeVar("Command", bound=Callable[..., Any])

_TLS_VERSIONS = click.Choice(["TLS1.2", "TLS1.3"])
_EPILOG = """\b
Examples:
  A single node, data in ./n1:
    plasma chainfire serve --name n1 --data-dir n1
\b
  One of three (run the same with n2 and n3 on the other machines; certificates: docs/standalone/chainfire.md):
    plasma chainfire serve --name n1 --data-dir /var/lib/chainfire --tls /etc/plasma/pki --client-auth \\
      --listen-client 10.0.0.1:2379 --listen-peer 10.0.0.1:2380 \\
      --initial-cluster n1=10.0.0.1:2380,n2=10.0.0.2:2380,n3=10.0.0.3:2380
\b
  One machine first, then others join it:
    plasma chainfire serve --name n1 --data-dir n1 --bootstrap
    plasma chainfire serve --name n2 --data-dir n2 --join 127.0.0.1:2379 \\
      --listen-client 127.0.0.1:22379 --listen-peer 127.0.0.1:22380
\b
  The same from a file; each key is a flag without its dashes:
    plasma chainfire serve --config node.toml
\b
  With the configuration of an etcd member (etcd's flags work too; the data directory must be new):
    plasma chainfire serve --config-file /etc/etcd/etcd.conf.yml --data-dir /var/lib/chainfire
\b
SIGTERM, Ctrl-C or a closed terminal transfers leadership, finishes in-flight requests and exits with 0.
Exit status 6: the configuration or the data directory was refused. 7: the disk failed or its data is damaged.
"""


def _load_config(ctx: click.Context, _param: click.Parameter, path: Path | None) -> None:
    """Use the keys of the TOML file as flag defaults. Flags and environment variables take precedence."""
    if path is None:
        return
    import tomllib

    try:
        values = tomllib.loads(decode_text(path.read_bytes()))
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from error
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{path} is not valid TOML: {error}") from error
    known = {param.name for param in ctx.command.params if param.name not in ("config", "config_file", "help")}
    defaults = {key.replace("-", "_"): value for key, value in values.items()}
    unknown = sorted(set(defaults) - known)
    if unknown:
        raise ConfigError(
            f"{path} has unknown keys: {', '.join(unknown)}",
            hint=f"valid keys are {', '.join(sorted(name.replace('_', '-') for name in known if name))}",
        )
    ctx.default_map = {**(ctx.default_map or {}), **defaults}


def _file_options(*options: tuple[str, str]) -> Callable[[Command], Command]:
    """Add etcd-style flags that each name one PEM file."""

    def add(command: Command) -> Command:
        for flag, text in reversed(options):
            command = click.option(flag, type=click.Path(path_type=Path, dir_okay=False), metavar="FILE", help=text)(
                command
            )
        return command

    return add


@click.command(cls=EtcdStyleCommand, epilog=_EPILOG)
@click.option(
    "--config",
    type=click.Path(path_type=Path, dir_okay=False),
    is_eager=True,
    expose_value=False,
    callback=_load_config,
    help="TOML file whose keys are the flags below.",
)
@click.option(
    "--config-file",
    type=click.Path(dir_okay=False),
    expose_value=False,
    help="An etcd configuration: its YAML file, or a file of ETCD_NAME=value lines. Flags take precedence.",
)
@click.option("--name", required=True, help="Name of this member, as in --initial-cluster.")
@click.option(
    "--data-dir",
    required=True,
    type=click.Path(path_type=Path, file_okay=False),
    help="Directory for the log and the state. Created if missing; never shared between members.",
)
@click.option("--listen-client", default="127.0.0.1:2379", show_default=True, help="Address for clients (etcd v3 API).")
@click.option("--listen-peer", default="127.0.0.1:2380", show_default=True, help="Address for the other members.")
@click.option("--listen-client-urls", default="", metavar="URL,…", help="URLs for clients, instead of --listen-client.")
@click.option(
    "--listen-peer-urls", default="", metavar="URL,…", help="URL for the other members, instead of --listen-peer."
)
@click.option(
    "--listen-metrics-urls",
    default="",
    metavar="URL,…",
    help="Additional URLs that serve only /metrics, /version and the health checks.",
)
@click.option(
    "--wal-dir",
    type=click.Path(path_type=Path, file_okay=False),
    help="Keep the log below this directory, for example on a disk of its own. An existing log is moved there.",
)
@click.option(
    "--tls",
    type=click.Path(path_type=Path, file_okay=False),
    metavar="DIR",
    help="Use TLS with clients and mutual TLS with peers. DIR is created by `plasma pki` and holds ca.crt and this "
    "member's NAME.crt and NAME.key. Replaced files are reloaded without a restart.",
)
@click.option(
    "--client-auth", "--client-cert-auth", is_flag=True, help="Require a client certificate signed by the CA."
)
@click.option(
    "--auth-token",
    default="simple",
    show_default=True,
    metavar="simple|jwt,…",
    help="Type of auth token: simple, or a JWT such as jwt,priv-key=FILE,sign-method=RS256,ttl=10m (optionally "
    "pub-key=FILE). Must be the same on all members.",
)
@click.option(
    "--auth-token-ttl",
    type=Seconds(),
    metavar="TIME",
    default="5m",
    show_default=True,
    help="Idle time after which a simple token expires.",
)
@click.option(
    "--iam",
    is_flag=True,
    help="With authentication enabled, also accept tokens from `plasma login`. Set on all members.",
)
@click.option(
    "--bcrypt-cost",
    type=int,
    default=10,
    show_default=True,
    help="bcrypt cost of password hashes, 4 to 31. Each step doubles the hashing time.",
)
@click.option(
    "--insecure",
    is_flag=True,
    help="Allow plaintext on non-loopback addresses. Use only on a trusted network.",
)
@_file_options(
    ("--cert-file", "Server certificate (with its chain) for clients, instead of --tls."),
    ("--key-file", "Private key of --cert-file."),
    ("--trusted-ca-file", "CA certificate for verifying clients."),
    ("--peer-cert-file", "Certificate for peer connections, instead of --tls. Its common name must be --name."),
    ("--peer-key-file", "Private key of --peer-cert-file."),
    ("--peer-trusted-ca-file", "CA certificate for verifying peers."),
    ("--client-crl-file", "Revocation list (PEM) for client certificates. It must be replaced before it expires."),
    ("--peer-crl-file", "The same for peer certificates."),
)
@click.option("--tls-min-version", type=_TLS_VERSIONS, default="TLS1.2", show_default=True, help="Oldest TLS version.")
@click.option("--tls-max-version", type=_TLS_VERSIONS, default="TLS1.3", show_default=True, help="Newest TLS version.")
@click.option(
    "--cipher-suites", default="", metavar="NAME,…", help="Allowed TLS 1.2 cipher suites, by their IANA names."
)
@click.option(
    "--initial-cluster",
    metavar="MEMBER,…",
    default="",
    help="All founding members: n1=host:port,n2=host:port,… with their peer addresses. Without it: this member alone.",
)
@click.option(
    "--initial-cluster-state",
    type=click.Choice(["new", "existing"]),
    default="new",
    show_default=True,
    help="With existing: join the other members of --initial-cluster instead of founding a cluster with them.",
)
@click.option("--bootstrap", is_flag=True, help="Create a single-member cluster that others can --join.")
@click.option(
    "--join",
    multiple=True,
    metavar="HOST:PORT",
    help="Join the cluster that the member with this client address belongs to. May be repeated.",
)
@click.option(
    "--join-timeout", type=Duration(), default="60s", show_default=True, help="Give up joining after this long."
)
@click.option("--learner", is_flag=True, help="With --join: stay a learner until promoted manually.")
@click.option(
    "--bootstrap-expect",
    type=int,
    default=0,
    metavar="N",
    help="Create the cluster once N machines have discovered each other; later machines join it.",
)
@click.option(
    "--seeds", multiple=True, metavar="HOST:PORT", help="With --bootstrap-expect: client addresses of some machines."
)
@click.option(
    "--learner-deadline",
    type=Duration(),
    default="10m",
    show_default=True,
    help="Remove a learner that has not connected after this long.",
)
@click.option(
    "--dead-after",
    type=Duration(),
    default="5m",
    show_default=True,
    help="Consider a member dead after this long without contact.",
)
@click.option(
    "--dead-members",
    type=click.Choice(["report", "remove"]),
    default="report",
    show_default=True,
    help="What to do about a dead member; it is only removed while the others keep a quorum.",
)
@click.option(
    "--snapshot-rate",
    type=Size(),
    default="0B",
    show_default=True,
    help="Limit snapshot transfers to other members to this many bytes per second (e.g. 50MiB); 0B: no limit.",
)
@click.option(
    "--history-limit",
    type=Size(),
    default="512MiB",
    show_default=True,
    help="Compact automatically to keep about this much history; 0B: keep it until a client compacts.",
)
@click.option(
    "--auto-compaction-mode",
    type=click.Choice(["periodic", "revision"]),
    default="periodic",
    show_default=True,
    help="Whether --auto-compaction-retention is a time or a number of revisions.",
)
@click.option(
    "--auto-compaction-retention",
    type=str,
    default="0",
    metavar="TIME|N",
    help="Also compact history older than this (a plain number is in hours), or beyond this many revisions.",
)
@click.option(
    "--max-txn-ops",
    type=click.IntRange(1),
    default=128,
    show_default=True,
    metavar="N",
    help="Most operations in a transaction.",
)
@click.option(
    "--max-request-bytes", type=ByteSize(), default="1536KiB", show_default=True, help="Largest write, up to 32MiB."
)
@click.option(
    "--max-concurrent-streams",
    type=click.IntRange(1),
    default=66_560,
    show_default=True,
    metavar="N",
    help="Most calls per client connection. Only waiting calls, such as watches and locks, can exceed 1024.",
)
@click.option(
    "--watch-progress-notify-interval",
    "--experimental-watch-progress-notify-interval",
    type=Duration(),
    default="10m",
    show_default=True,
    help="Time between progress notifications to idle watches that ask for them.",
)
@click.option(
    "--grpc-keepalive-interval",
    type=Interval(),
    default="60s",
    show_default=True,
    help="Ping a client after this much silence; none: never.",
)
@click.option(
    "--grpc-keepalive-timeout",
    type=Interval(),
    default="20s",
    show_default=True,
    help="Disconnect a client that does not answer a ping within this time.",
)
@click.option(
    "--grpc-keepalive-min-time",
    type=Interval(),
    default="1s",
    show_default=True,
    help="Let clients ping this often. One ping per second is always tolerated.",
)
@click.option(
    "--quota-backend-bytes",
    type=QuotaSize(),
    default="8GiB",
    show_default=True,
    help="Refuse writes while the state exceeds this size on a majority; none: no quota. History may use at "
    "most a quarter of it.",
)
@click.option(
    "--corrupt-check-time",
    "--experimental-corrupt-check-time",
    type=Interval(),
    default="10m",
    show_default=True,
    help="Compare all data with the other members this often; none: never.",
)
@click.option(
    "--hold-cluster-version",
    is_flag=True,
    help="Do not raise the cluster version while this member runs, so that members can still be downgraded.",
)
@click.option(
    "--cluster-token",
    "--initial-cluster-token",
    default="plasmacloud",
    show_default=True,
    help="Distinguishes clusters that use the same addresses.",
)
@click.option(
    "--advertise-client",
    "--advertise-client-urls",
    multiple=True,
    metavar="HOST:PORT",
    help="Address at which clients reach this member, if it is not --listen-client. May be repeated.",
)
@click.option(
    "--advertise-peer",
    "--initial-advertise-peer-urls",
    default="",
    metavar="HOST:PORT",
    help="Address at which the other members reach this one, if it is not --listen-peer.",
)
@click.option(
    "--election-timeout",
    type=Timer(),
    default="300ms",
    show_default=True,
    help="Start an election after this long (up to twice this long) without hearing from the leader.",
)
@click.option(
    "--heartbeat-interval",
    type=Timer(),
    default="50ms",
    show_default=True,
    help="Time between a leader's heartbeats.",
)
@log_options
def serve(
    *,
    name: str,
    data_dir: Path,
    listen_client: str,
    listen_peer: str,
    tls: Path | None,
    client_auth: bool,
    auth_token: str,
    auth_token_ttl: float,
    iam: bool,
    bcrypt_cost: int,
    insecure: bool,
    cert_file: Path | None,
    key_file: Path | None,
    trusted_ca_file: Path | None,
    peer_cert_file: Path | None,
    peer_key_file: Path | None,
    peer_trusted_ca_file: Path | None,
    initial_cluster: str,
    bootstrap: bool,
    join: tuple[str, ...],
    join_timeout: float,
    learner: bool,
    bootstrap_expect: int,
    seeds: tuple[str, ...],
    learner_deadline: float,
    dead_after: float,
    dead_members: str,
    snapshot_rate: int,
    history_limit: int,
    quota_backend_bytes: int,
    corrupt_check_time: float,
    hold_cluster_version: bool,
    cluster_token: str,
    advertise_client: tuple[str, ...],
    election_timeout: float,
    heartbeat_interval: float,
    log_level: str,
    log_format: str,
    listen_client_urls: str,
    listen_peer_urls: str,
    listen_metrics_urls: str,
    advertise_peer: str,
    wal_dir: Path | None,
    client_crl_file: Path | None,
    peer_crl_file: Path | None,
    tls_min_version: str,
    tls_max_version: str,
    cipher_suites: str,
    initial_cluster_state: str,
    auto_compaction_mode: str,
    auto_compaction_retention: str,
    max_txn_ops: int,
    max_request_bytes: int,
    max_concurrent_streams: int,
    watch_progress_notify_interval: float,
    grpc_keepalive_interval: float,
    grpc_keepalive_timeout: float,
    grpc_keepalive_min_time: float,
) -> None:
    """Run one member of ChainFire, a replicated key-value store with the etcd v3 API.

    The log goes to stderr. The member serves clients as soon as a majority of the cluster is running. Non-loopback
    addresses require --tls (or --insecure).
    """
    from plasmacloud.base import compiled

    # Before anything is imported that might be compiled.
    modules = "compiled" if compiled.use_compiled(os.environ.get(compiled.VARIABLE)) else "python"

    from plasmacloud.base.logging import configure_logging, get_logger
    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.chainfire.auth.token_options import parse_auth_options
    from plasmacloud.chainfire.client_limits import ClientLimits
    from plasmacloud.chainfire.config import make_config
    from plasmacloud.chainfire.membership.policy import DeadPolicy, PolicyConfig
    from plasmacloud.chainfire.security import make_policy, make_security
    from plasmacloud.chainfire.server import run

    configure_logging(log_level, log_format)
    get_logger("chainfire").info("starting", name=name, modules=modules)
    if ignored := click.get_current_context().meta.get(etcd_flags.IGNORED_KEY):
        get_logger("chainfire").info("these flags of etcd have no effect here", flags=" ".join(ignored))
    security = make_security(
        name,
        tls,
        client_auth=client_auth,
        clients=TlsFiles(cert_file, key_file, trusted_ca_file),
        peers=TlsFiles(peer_cert_file, peer_key_file, peer_trusted_ca_file),
        policy=make_policy(tls_min_version, tls_max_version, split_list(cipher_suites)),
        client_crl=client_crl_file,
        peer_crl=peer_crl_file,
    )
    client_tls, peer_tls = security.clients is not None, security.peers is not None
    if clients := etcd_flags.listen_urls("--listen-client-urls", listen_client_urls, has_tls=client_tls):
        listen_client = etcd_flags.main_address("--listen-client-urls", clients, has_tls=client_tls)
    if peers := etcd_flags.listen_urls("--listen-peer-urls", listen_peer_urls, has_tls=peer_tls):
        listen_peer = etcd_flags.main_address("--listen-peer-urls", peers, has_tls=peer_tls)
    if len(peers) > 1:
        get_logger("chainfire").warning("only one of --listen-peer-urls is used", address=listen_peer)
    if initial_cluster_state == "existing":
        join = join or _members_to_join(initial_cluster, name, listen_client, data_dir)
        initial_cluster = ""
    config = make_config(
        name=name,
        data_dir=data_dir,
        listen_client=listen_client,
        listen_peer=listen_peer,
        initial_cluster=initial_cluster,
        cluster_token=cluster_token,
        advertise_client=split_list(advertise_client),
        bootstrap=bootstrap,
        join=join,
        join_timeout_s=join_timeout,
        learner=learner,
        bootstrap_expect=bootstrap_expect,
        seeds=seeds,
        policy=PolicyConfig(
            learner_deadline_s=learner_deadline, dead_after_s=dead_after, dead_policy=DeadPolicy(dead_members)
        ),
        snapshot_rate_bytes_s=snapshot_rate,
        history_limit_bytes=history_limit,
        quota_bytes=quota_backend_bytes,
        corrupt_check_s=corrupt_check_time,
        hold_version=hold_cluster_version,
        election_timeout_s=election_timeout,
        heartbeat_interval_s=heartbeat_interval,
        security=security,
        auth=parse_auth_options(auth_token, token_ttl_s=auth_token_ttl, bcrypt_cost=bcrypt_cost, iam=iam),
        insecure=insecure,
        advertise_peer=advertise_peer,
        limits=ClientLimits(
            max_txn_ops=max_txn_ops,
            max_request_bytes=max_request_bytes,
            max_streams=max_concurrent_streams,
            progress_interval_s=watch_progress_notify_interval,
            keepalive_interval_s=grpc_keepalive_interval,
            keepalive_timeout_s=grpc_keepalive_timeout,
            keepalive_min_time_s=grpc_keepalive_min_time,
        ),
        retention=_retention(auto_compaction_mode, auto_compaction_retention.strip()),
        wal_dir=wal_dir,
        more_clients=clients[1:],
        listen_metrics=etcd_flags.listen_urls("--listen-metrics-urls", listen_metrics_urls, has_tls=client_tls),
    )
    run(config)


def _members_to_join(initial_cluster: str, name: str, listen_client: str, data_dir: Path) -> tuple[str, ...]:
    """Return whom a member of an existing cluster asks to join. A member that has data needs nobody."""
    from plasmacloud.chainfire.datadir import read_directory_owner

    others = etcd_flags.members_to_join(initial_cluster, name, listen_client) if initial_cluster else []
    if not others and read_directory_owner(data_dir) is None:
        raise ConfigError(
            f"--initial-cluster-state is existing, but {data_dir} holds no member and there is no other member to join",
            hint="list the other members in --initial-cluster, or use --join",
        )
    return tuple(others)


def _retention(mode: str, value: str) -> "Retention":
    from plasmacloud.base.units import parse_duration
    from plasmacloud.chainfire.replica.auto_compaction import Retention

    if value.isdecimal():
        return Retention(revisions=int(value)) if mode == "revision" else Retention(seconds=int(value) * 3600.0)
    if mode == "revision":
        raise ConfigError(f"--auto-compaction-retention {value} is not a number of revisions", hint="for example 10000")
    return Retention(seconds=parse_duration(value))

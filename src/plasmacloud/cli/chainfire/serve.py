"""``plasma chainfire serve``: run one ChainFire member in the foreground."""

import os
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.toml_file import read_toml
from plasmacloud.cli.chainfire import etcd_flags
from plasmacloud.cli.chainfire.etcd_flags import EtcdStyleCommand, split_list
from plasmacloud.cli.chainfire.etcd_values import ByteSize, Interval, QuotaSize, Timer
from plasmacloud.cli.common.log_options import log_options
from plasmacloud.cli.common.options import FILE, FOLDER, address_option, option
from plasmacloud.cli.common.settings import Duration, Size
from plasmacloud.cli.common.user_options import Seconds

if TYPE_CHECKING:
    from plasmacloud.chainfire.replica.auto_compaction import Retention

_TLS_VERSIONS = click.Choice(["TLS1.2", "TLS1.3"])
_pem_option = partial(option, type=FILE, metavar="FILE")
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
    values = read_toml(path)
    known = {param.name for param in ctx.command.params if param.name not in ("config", "config_file", "help")}
    defaults = {key.replace("-", "_"): value for key, value in values.items()}
    unknown = sorted(set(defaults) - known)
    if unknown:
        raise ConfigError(
            f"{path} has unknown keys: {', '.join(unknown)}",
            hint=f"valid keys are {', '.join(sorted(name.replace('_', '-') for name in known if name))}",
        )
    ctx.default_map = {**(ctx.default_map or {}), **defaults}


@click.command(cls=EtcdStyleCommand, epilog=_EPILOG)
@option(
    "--config",
    type=FILE,
    is_eager=True,
    expose_value=False,
    callback=_load_config,
    help="TOML file whose keys are the flags below.",
)
@option(
    "--config-file",
    type=click.Path(dir_okay=False),
    expose_value=False,
    help="An etcd configuration: its YAML file, or a file of ETCD_NAME=value lines. Flags take precedence.",
)
@option("--name", required=True, help="Name of this member, as in --initial-cluster.")
@option(
    "--data-dir",
    required=True,
    type=FOLDER,
    help="Directory for the log and the state. Created if missing; never shared between members.",
)
@option("--listen-client", default="127.0.0.1:2379", help="Address for clients (etcd v3 API).")
@option("--listen-peer", default="127.0.0.1:2380", help="Address for the other members.")
@option("--listen-client-urls", default="", metavar="URL,…", help="URLs for clients, instead of --listen-client.")
@option("--listen-peer-urls", default="", metavar="URL,…", help="URL for the other members, instead of --listen-peer.")
@option(
    "--listen-metrics-urls",
    default="",
    metavar="URL,…",
    help="Additional URLs that serve only /metrics, /version and the health checks.",
)
@option(
    "--wal-dir",
    type=FOLDER,
    help="Keep the log below this directory, for example on a disk of its own. An existing log is moved there.",
)
@option(
    "--tls",
    type=FOLDER,
    metavar="DIR",
    help="Use TLS with clients and mutual TLS with peers. DIR is created by `plasma pki` and holds ca.crt and this "
    "member's NAME.crt and NAME.key. Replaced files are reloaded without a restart.",
)
@option("--client-auth", "--client-cert-auth", is_flag=True, help="Require a client certificate signed by the CA.")
@option(
    "--auth-token",
    default="simple",
    metavar="simple|jwt,…",
    help="Type of auth token: simple, or a JWT such as jwt,priv-key=FILE,sign-method=RS256,ttl=10m (optionally "
    "pub-key=FILE). Must be the same on all members.",
)
@option(
    "--auth-token-ttl",
    type=Seconds(),
    metavar="TIME",
    default="5m",
    help="Idle time after which a simple token expires.",
)
@option(
    "--iam",
    is_flag=True,
    help="With authentication enabled, also accept tokens from `plasma login`. Set on all members.",
)
@option(
    "--bcrypt-cost",
    type=int,
    default=10,
    help="bcrypt cost of password hashes, 4 to 31. Each step doubles the hashing time.",
)
@option("--insecure", is_flag=True, help="Allow plaintext and anonymous clients on non-loopback addresses.")
@_pem_option("--cert-file", help="Server certificate (with its chain) for clients, instead of --tls.")
@_pem_option("--key-file", help="Private key of --cert-file.")
@_pem_option("--trusted-ca-file", help="CA certificate for verifying clients.")
@_pem_option(
    "--peer-cert-file", help="Certificate for peer connections, instead of --tls. Its common name must be --name."
)
@_pem_option("--peer-key-file", help="Private key of --peer-cert-file.")
@_pem_option("--peer-trusted-ca-file", help="CA certificate for verifying peers.")
@_pem_option(
    "--client-crl-file", help="Revocation list (PEM) for client certificates. It must be replaced before it expires."
)
@_pem_option("--peer-crl-file", help="The same for peer certificates.")
@option("--tls-min-version", type=_TLS_VERSIONS, default="TLS1.2", help="Oldest TLS version.")
@option("--tls-max-version", type=_TLS_VERSIONS, default="TLS1.3", help="Newest TLS version.")
@option("--cipher-suites", default="", metavar="NAME,…", help="Allowed TLS 1.2 cipher suites, by their IANA names.")
@option(
    "--initial-cluster",
    metavar="MEMBER,…",
    default="",
    help="All founding members: n1=host:port,n2=host:port,… with their peer addresses. Without it: this member alone.",
)
@option(
    "--initial-cluster-state",
    type=click.Choice(["new", "existing"]),
    default="new",
    help="With existing: join the other members of --initial-cluster instead of founding a cluster with them.",
)
@option("--bootstrap", is_flag=True, help="Create a single-member cluster that others can --join.")
@address_option(
    "--join",
    multiple=True,
    help="Join the cluster that the member with this client address belongs to. May be repeated.",
)
@option("--join-timeout", type=Duration(), default="60s", help="Give up joining after this long.")
@option("--learner", is_flag=True, help="With --join: stay a learner until promoted manually.")
@option(
    "--bootstrap-expect",
    type=int,
    default=0,
    metavar="N",
    help="Create the cluster once N machines have discovered each other; later machines join it.",
)
@address_option("--seeds", multiple=True, help="With --bootstrap-expect: client addresses of some machines.")
@option(
    "--learner-deadline",
    type=Duration(),
    default="10m",
    help="Remove a learner that has not connected after this long.",
)
@option("--dead-after", type=Duration(), default="5m", help="Consider a member dead after this long without contact.")
@option(
    "--dead-members",
    type=click.Choice(["report", "remove"]),
    default="report",
    help="What to do about a dead member; it is only removed while the others keep a quorum.",
)
@option(
    "--snapshot-rate",
    type=Size(),
    default="0B",
    help="Limit snapshot transfers to other members to this many bytes per second (e.g. 50MiB); 0B: no limit.",
)
@option(
    "--history-limit",
    type=Size(),
    default="512MiB",
    help="Compact automatically to keep about this much history; 0B: keep it until a client compacts.",
)
@option(
    "--auto-compaction-mode",
    type=click.Choice(["periodic", "revision"]),
    default="periodic",
    help="Whether --auto-compaction-retention is a time or a number of revisions.",
)
@click.option(
    "--auto-compaction-retention",
    type=str,
    default="0",
    metavar="TIME|N",
    help="Also compact history older than this (a plain number is in hours), or beyond this many revisions.",
)
@option("--max-txn-ops", type=click.IntRange(1), default=128, metavar="N", help="Most operations in a transaction.")
@option("--max-request-bytes", type=ByteSize(), default="1536KiB", help="Largest write, up to 32MiB.")
@option(
    "--max-concurrent-streams",
    type=click.IntRange(1),
    default=66_560,
    metavar="N",
    help="Most calls per client connection. Only waiting calls, such as watches and locks, can exceed 1024.",
)
@option(
    "--watch-progress-notify-interval",
    "--experimental-watch-progress-notify-interval",
    type=Duration(),
    default="10m",
    help="Time between progress notifications to idle watches that ask for them.",
)
@option(
    "--grpc-keepalive-interval",
    type=Interval(),
    default="60s",
    help="Ping a client after this much silence; none: never.",
)
@option(
    "--grpc-keepalive-timeout",
    type=Interval(),
    default="20s",
    help="Disconnect a client that does not answer a ping within this time.",
)
@option(
    "--grpc-keepalive-min-time",
    type=Interval(),
    default="1s",
    help="Let clients ping this often. One ping per second is always tolerated.",
)
@option(
    "--quota-backend-bytes",
    type=QuotaSize(),
    default="8GiB",
    help="Refuse writes while the state exceeds this size on a majority; none: no quota. History may use at "
    "most a quarter of it.",
)
@option(
    "--corrupt-check-time",
    "--experimental-corrupt-check-time",
    type=Interval(),
    default="10m",
    help="Compare all data with the other members this often; none: never.",
)
@option(
    "--hold-cluster-version",
    is_flag=True,
    help="Do not raise the cluster version while this member runs, so that members can still be downgraded.",
)
@option(
    "--cluster-token",
    "--initial-cluster-token",
    default="plasmacloud",
    help="Distinguishes clusters that use the same addresses.",
)
@address_option(
    "--advertise-client",
    "--advertise-client-urls",
    multiple=True,
    help="Address at which clients reach this member, if it is not --listen-client. May be repeated.",
)
@address_option(
    "--advertise-peer",
    "--initial-advertise-peer-urls",
    default="",
    help="Address at which the other members reach this one, if it is not --listen-peer.",
)
@option(
    "--moved",
    multiple=True,
    metavar="OLD=NEW",
    help="Also try the host NEW for a member that is registered at the host OLD. May be repeated.",
)
@option(
    "--election-timeout",
    type=Timer(),
    default="300ms",
    help="Start an election after this long (up to twice this long) without hearing from the leader.",
)
@option("--heartbeat-interval", type=Timer(), default="50ms", help="Time between a leader's heartbeats.")
@log_options
def serve(**given: Any) -> None:
    """Run one member of ChainFire, a replicated key-value store with the etcd v3 API.

    The log goes to stderr. The member serves clients as soon as a majority of the cluster is running. Non-loopback
    addresses require --tls, and either --client-auth or enabled users, unless you pass --insecure.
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

    flags = SimpleNamespace(**given)
    configure_logging(flags.log_level, flags.log_format)
    get_logger("chainfire").info("starting", name=flags.name, modules=modules)
    if ignored := click.get_current_context().meta.get(etcd_flags.IGNORED_KEY):
        get_logger("chainfire").info("these flags of etcd have no effect here", flags=" ".join(ignored))
    security = make_security(
        flags.name,
        flags.tls,
        client_auth=flags.client_auth,
        clients=TlsFiles(flags.cert_file, flags.key_file, flags.trusted_ca_file),
        peers=TlsFiles(flags.peer_cert_file, flags.peer_key_file, flags.peer_trusted_ca_file),
        policy=make_policy(flags.tls_min_version, flags.tls_max_version, split_list(flags.cipher_suites)),
        client_crl=flags.client_crl_file,
        peer_crl=flags.peer_crl_file,
    )
    client_tls, peer_tls = security.clients is not None, security.peers is not None
    if clients := etcd_flags.listen_urls("--listen-client-urls", flags.listen_client_urls, has_tls=client_tls):
        flags.listen_client = etcd_flags.main_address("--listen-client-urls", clients, has_tls=client_tls)
    if peers := etcd_flags.listen_urls("--listen-peer-urls", flags.listen_peer_urls, has_tls=peer_tls):
        flags.listen_peer = etcd_flags.main_address("--listen-peer-urls", peers, has_tls=peer_tls)
    if len(peers) > 1:
        get_logger("chainfire").warning("only one of --listen-peer-urls is used", address=flags.listen_peer)
    if flags.initial_cluster_state == "existing":
        flags.join = flags.join or _members_to_join(
            flags.initial_cluster, flags.name, flags.listen_client, flags.data_dir
        )
        flags.initial_cluster = ""
    config = make_config(
        name=flags.name,
        data_dir=flags.data_dir,
        listen_client=flags.listen_client,
        listen_peer=flags.listen_peer,
        initial_cluster=flags.initial_cluster,
        cluster_token=flags.cluster_token,
        advertise_client=split_list(flags.advertise_client),
        bootstrap=flags.bootstrap,
        join=flags.join,
        join_timeout_s=flags.join_timeout,
        learner=flags.learner,
        bootstrap_expect=flags.bootstrap_expect,
        seeds=flags.seeds,
        policy=PolicyConfig(
            learner_deadline_s=flags.learner_deadline,
            dead_after_s=flags.dead_after,
            dead_policy=DeadPolicy(flags.dead_members),
        ),
        snapshot_rate_bytes_s=flags.snapshot_rate,
        history_limit_bytes=flags.history_limit,
        quota_bytes=flags.quota_backend_bytes,
        corrupt_check_s=flags.corrupt_check_time,
        hold_version=flags.hold_cluster_version,
        election_timeout_s=flags.election_timeout,
        heartbeat_interval_s=flags.heartbeat_interval,
        security=security,
        auth=parse_auth_options(
            flags.auth_token, token_ttl_s=flags.auth_token_ttl, bcrypt_cost=flags.bcrypt_cost, iam=flags.iam
        ),
        insecure=flags.insecure,
        advertise_peer=flags.advertise_peer,
        limits=ClientLimits(
            max_txn_ops=flags.max_txn_ops,
            max_request_bytes=flags.max_request_bytes,
            max_streams=flags.max_concurrent_streams,
            progress_interval_s=flags.watch_progress_notify_interval,
            keepalive_interval_s=flags.grpc_keepalive_interval,
            keepalive_timeout_s=flags.grpc_keepalive_timeout,
            keepalive_min_time_s=flags.grpc_keepalive_min_time,
        ),
        retention=_retention(flags.auto_compaction_mode, flags.auto_compaction_retention.strip()),
        wal_dir=flags.wal_dir,
        moved=flags.moved,
        more_clients=clients[1:],
        listen_metrics=etcd_flags.listen_urls("--listen-metrics-urls", flags.listen_metrics_urls, has_tls=client_tls),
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

"""The configuration of a ChainFire member, validated before anything is opened or started."""

from collections.abc import Sequence
from enum import Enum
from pathlib import Path

import msgspec

from plasmacloud.base.address import Address, is_loopback, parse_address
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.moved_hosts import parse_moves
from plasmacloud.base.units import format_duration
from plasmacloud.chainfire.auth.token_options import AuthOptions
from plasmacloud.chainfire.client_limits import ClientLimits
from plasmacloud.chainfire.membership.policy import PolicyConfig
from plasmacloud.chainfire.replica.auto_compaction import Retention
from plasmacloud.chainfire.replica.quota import DEFAULT_QUOTA_BYTES
from plasmacloud.chainfire.security import Security, refuse_plaintext
from plasmacloud.chainfire.state.members import ClusterIdentity, Member, found_cluster
from plasmacloud.chainfire.tuning import Tuning

MIN_ELECTION_TIMEOUT_S = 0.05
MAX_ELECTION_TIMEOUT_S = 60.0
MAX_MEMBERS = 15
_HISTORY_SHARE = 4  # history may use at most 1/N of the quota
_TICK_FRACTION = 30  # ticks in an election timeout: fine enough to stagger candidates, coarse enough to cost nothing


class Start(Enum):
    """How a member with an empty data directory becomes part of a cluster."""

    FOUND = "found"  # the founders are known: --initial-cluster, --bootstrap, or none of the flags
    JOIN = "join"  # ask a member: --join
    EXPECT = "expect"  # agree with other machines on the founders: --bootstrap-expect


class ServerConfig(msgspec.Struct, frozen=True):
    """The configuration for `serve`. Build it with `make_config`, which validates it.

    ``member`` and ``cluster`` are complete for `Start.FOUND`; otherwise the IDs and founders are resolved at startup.
    ``contacts`` are the members to dial until the member list has been replicated.
    """

    member: Member
    cluster: ClusterIdentity
    data_dir: Path
    listen_client: Address
    listen_peer: Address
    advertise_client: tuple[str, ...]
    start: Start = Start.FOUND
    flags_name_cluster: bool = True
    """Whether the flags identify the cluster. If not, an existing data directory decides."""
    contacts: tuple[Member, ...] = ()
    join: tuple[Address, ...] = ()
    join_timeout_s: float = 60.0
    learner: bool = False
    expect: int = 0
    seeds: tuple[Address, ...] = ()
    cluster_token: str = "plasmacloud"
    security: Security = Security()
    auth: AuthOptions = AuthOptions()
    policy: PolicyConfig = PolicyConfig()
    snapshot_rate_bytes_s: float = 0.0
    election_timeout_s: float = 0.3
    heartbeat_interval_s: float = 0.05
    request_timeout_s: float = 5.0
    checkpoint_interval_s: float = 1.0
    history_limit_bytes: int = 512 << 20
    quota_bytes: int = DEFAULT_QUOTA_BYTES
    """The size limit of the applied state; 0 means no limit."""
    corrupt_check_s: float = 600.0
    """The interval between corruption checks against the other members; 0 disables them on this member."""
    hold_version: bool = False
    """Whether to keep the cluster version from being raised while this member runs (`cluster_version`)."""
    founding_version: int = 0
    """The version of a newly founded cluster; 0 means the newest."""
    max_inflight_commands: int = 20_000
    max_inflight_bytes: int = 64 << 20
    tuning: Tuning = Tuning()
    limits: ClientLimits = ClientLimits()
    retention: Retention = Retention()
    wal_dir: Path | None = None
    more_clients: tuple[tuple[Address, bool], ...] = ()
    """Client addresses besides ``listen_client``, each with whether it uses TLS."""
    listen_metrics: tuple[tuple[Address, bool], ...] = ()
    """Addresses that serve only metrics and health checks, each with whether it uses TLS."""
    moves: dict[str, str] = {}
    """The new hosts of members that may still be registered at their old ones."""
    needs_users_on: Address | None = None
    """A client address that other machines reach without a certificate. The member starts only if users are enabled."""

    @property
    def tick_s(self) -> float:
        """Length of one raft tick."""
        return self.election_timeout_s / _TICK_FRACTION

    @property
    def election_ticks(self) -> int:
        """Ticks without a leader after which a member stands for election (plus a random part)."""
        return _TICK_FRACTION

    @property
    def heartbeat_ticks(self) -> int:
        """Ticks between two heartbeats of a leader."""
        return max(1, round(self.heartbeat_interval_s / self.tick_s))


def make_config(
    *,
    name: str,
    data_dir: Path,
    listen_client: str,
    listen_peer: str,
    initial_cluster: str = "",
    cluster_token: str = "plasmacloud",
    advertise_client: Sequence[str] = (),
    bootstrap: bool = False,
    join: Sequence[str] = (),
    join_timeout_s: float = 60.0,
    learner: bool = False,
    bootstrap_expect: int = 0,
    seeds: Sequence[str] = (),
    election_timeout_s: float = 0.3,
    heartbeat_interval_s: float = 0.05,
    policy: PolicyConfig | None = None,
    snapshot_rate_bytes_s: float = 0.0,
    history_limit_bytes: int = 512 << 20,
    quota_bytes: int = DEFAULT_QUOTA_BYTES,
    corrupt_check_s: float = 600.0,
    hold_version: bool = False,
    security: Security | None = None,
    auth: AuthOptions | None = None,
    insecure: bool = False,
    advertise_peer: str = "",
    limits: ClientLimits | None = None,
    retention: Retention | None = None,
    wal_dir: Path | None = None,
    more_clients: Sequence[tuple[Address, bool]] = (),
    listen_metrics: Sequence[tuple[Address, bool]] = (),
    moved: Sequence[str] = (),
) -> ServerConfig:
    """Validate the settings and return the configuration.

    ``insecure`` allows plaintext and anonymous clients on non-loopback addresses.
    Raises `ConfigError`, naming the flag to correct.
    """
    security = security or Security()
    client = parse_address(listen_client, what="--listen-client")
    peer = parse_address(listen_peer, what="--listen-peer")
    if client == peer:
        raise ConfigError(f"--listen-client and --listen-peer are both {client}", hint="give them different ports")
    if not insecure:
        refuse_plaintext(security, client, peer)
        for address, secure in more_clients:
            if not secure:
                refuse_plaintext(msgspec.structs.replace(security, clients=None), address, peer)
    public = [each for each in (client, *dict(more_clients)) if not is_loopback(each.host)]
    limits = limits or ClientLimits()
    limits.check()
    announced = parse_address(advertise_peer, what="--advertise-peer") if advertise_peer else peer
    security.check(name)
    start = _start(initial_cluster, bootstrap, join, bootstrap_expect, seeds)
    _check_timeouts(election_timeout_s, heartbeat_interval_s)
    if start is Start.FOUND:
        cluster = found_cluster(initial_cluster or f"{name}={announced}", cluster_token)
        if len(cluster.members) > MAX_MEMBERS:
            raise ConfigError(
                f"--initial-cluster has {len(cluster.members)} members",
                hint=f"use at most {MAX_MEMBERS} voting members",
            )
        member = cluster.member(name)
        if advertise_peer and member.peer != announced:
            raise ConfigError(
                f"--advertise-peer is {announced}, but --initial-cluster has {name} at {member.peer}",
                hint="use the same address in both",
            )
    else:
        cluster = ClusterIdentity(cluster_id=0, members=())
        member = Member(id=0, name=name, peers=(announced,))
    advertised = [parse_address(url, what="--advertise-client") for url in advertise_client] or [client]
    return ServerConfig(
        member=member,
        cluster=cluster,
        data_dir=data_dir,
        listen_client=client,
        listen_peer=peer,
        advertise_client=tuple(address.url_with(security.client_scheme) for address in advertised),
        start=start,
        flags_name_cluster=bool(initial_cluster) or bootstrap,
        join=tuple(parse_address(address, what="--join") for address in join),
        join_timeout_s=join_timeout_s,
        learner=learner,
        expect=bootstrap_expect,
        seeds=tuple(parse_address(address, what="--seeds") for address in seeds),
        cluster_token=cluster_token,
        security=security,
        auth=auth or AuthOptions(),
        policy=msgspec.structs.replace(policy or PolicyConfig(), round_s=election_timeout_s),
        snapshot_rate_bytes_s=snapshot_rate_bytes_s,
        history_limit_bytes=min(history_limit_bytes, quota_bytes // _HISTORY_SHARE or history_limit_bytes),
        quota_bytes=quota_bytes,
        corrupt_check_s=corrupt_check_s,
        hold_version=hold_version,
        election_timeout_s=election_timeout_s,
        heartbeat_interval_s=heartbeat_interval_s,
        limits=limits,
        retention=retention or Retention(),
        wal_dir=wal_dir,
        more_clients=tuple(more_clients),
        needs_users_on=public[0] if public and not (insecure or security.client_auth) else None,
        listen_metrics=tuple(listen_metrics),
        moves=parse_moves(moved),
    )


def _start(initial_cluster: str, bootstrap: bool, join: Sequence[str], expect: int, seeds: Sequence[str]) -> Start:
    ways = {
        "--initial-cluster": bool(initial_cluster),
        "--bootstrap": bootstrap,
        "--join": bool(join),
        "--bootstrap-expect": expect > 0,
    }
    chosen = [flag for flag, given in ways.items() if given]
    if len(chosen) > 1:
        raise ConfigError(
            f"{' and '.join(chosen)} are mutually exclusive",
            hint="choose one: found a cluster alone, found it with other machines, or join an existing one",
        )
    if seeds and not expect:
        raise ConfigError("--seeds requires --bootstrap-expect", hint="set it to the number of founding members")
    if expect:
        if not 0 < expect <= MAX_MEMBERS:
            raise ConfigError(f"--bootstrap-expect {expect} is out of range", hint=f"use 1 to {MAX_MEMBERS}")
        if not seeds and expect > 1:
            raise ConfigError(
                "--bootstrap-expect requires --seeds", hint="list the client addresses of some of the machines"
            )
        return Start.EXPECT
    return Start.JOIN if join else Start.FOUND


def _check_timeouts(election_timeout_s: float, heartbeat_interval_s: float) -> None:
    if not MIN_ELECTION_TIMEOUT_S <= election_timeout_s <= MAX_ELECTION_TIMEOUT_S:
        raise ConfigError(
            f"--election-timeout {format_duration(election_timeout_s)} is out of range",
            hint=f"use {format_duration(MIN_ELECTION_TIMEOUT_S)} to {format_duration(MAX_ELECTION_TIMEOUT_S)}",
        )
    if not 0 < heartbeat_interval_s <= election_timeout_s / 3:
        raise ConfigError(
            f"--heartbeat-interval {format_duration(heartbeat_interval_s)} is out of range for "
            f"--election-timeout {format_duration(election_timeout_s)}",
            hint="use at most a third of the election timeout, so that one lost heartbeat starts no election",
        )

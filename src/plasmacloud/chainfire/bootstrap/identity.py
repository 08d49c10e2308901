"""Resolution of a member's cluster ID and member ID, before any storage is opened.

An existing data directory keeps its identity. For an empty one, the flags decide whether to found a cluster, bootstrap
one with other machines, or join one. An identity obtained by joining is written to ``join.json`` before it is used, so
that a crash does not add the member twice.
"""

import asyncio
from pathlib import Path

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.chainfire.bootstrap.discovery_rpc import form
from plasmacloud.chainfire.config import ServerConfig, Start
from plasmacloud.chainfire.datadir import JOIN_NOTE, DirectoryOwner, read_directory_owner, write_note
from plasmacloud.chainfire.environment import Environment
from plasmacloud.chainfire.state.members import ClusterIdentity, Membership, found_cluster
from plasmacloud.raft_storage.disk import Disk
from plasmacloud.raft_storage.small_files import read_file

_ASK_S = 1.0


async def resolve_identity(config: ServerConfig, environment: Environment) -> ServerConfig:
    """Return the configuration with member ID, cluster ID and founders filled in. Raises `ConfigError` on failure."""
    placed = read_directory_owner(config.data_dir, disk=environment.disk)
    if placed is not None and config.start is Start.JOIN:
        await _check_same_cluster(config, placed)
    known = known_identity(config, disk=environment.disk)
    if known is not None:
        return known
    if config.start is Start.EXPECT:
        outcome = await form(config, disk=environment.disk)
        if outcome.founders:
            initial = ",".join(f"{machine.name}={machine.peer}" for machine in outcome.founders)
            cluster = found_cluster(initial, config.cluster_token)
            return msgspec.structs.replace(
                config, cluster=cluster, member=cluster.member(config.member.name), founding_version=outcome.version
            )
        config = msgspec.structs.replace(config, join=outcome.join)
    from plasmacloud.chainfire.bootstrap.join import ask_to_join  # lazy: imports the client

    membership = await ask_to_join(
        config.join,
        name=config.member.name,
        peer=config.member.peer,
        learner=config.learner,
        timeout_s=config.join_timeout_s,
        now=asyncio.get_running_loop().time,
        tls=config.security.as_client(),
    )
    return take_identity(config, membership, disk=environment.disk)


def known_identity(config: ServerConfig, *, disk: Disk) -> ServerConfig | None:
    """Return the complete configuration if the flags and the data directory determine it, otherwise None.

    Raises `ConfigError` if they contradict each other.
    """
    noted, placed = _read_note(config.data_dir, disk), read_directory_owner(config.data_dir, disk=disk)
    # The join note is obsolete if the member has since been recovered into another cluster.
    if noted is not None and placed in (None, (config.member.name, noted.cluster_id, noted.member_id)):
        return _joined(config, noted)
    if placed is not None and not _founds(config, placed):
        if placed.name != config.member.name:
            raise ConfigError(
                f"{config.data_dir} belongs to member {placed.name}, but --name is {config.member.name}",
                hint="use a separate --data-dir for each member",
            )
        member = msgspec.structs.replace(config.member, id=placed.member_id)
        return msgspec.structs.replace(
            config, member=member, cluster=ClusterIdentity(cluster_id=placed.cluster_id, members=())
        )
    return config if config.start is Start.FOUND else None


def _founds(config: ServerConfig, placed: DirectoryOwner) -> bool:
    """Return whether the flags name a cluster explicitly or match the cluster of this data directory."""
    same = (config.cluster.cluster_id, config.member.id) == (placed.cluster_id, placed.member_id)
    return config.start is Start.FOUND and (config.flags_name_cluster or same)


def take_identity(config: ServerConfig, membership: Membership, *, disk: Disk) -> ServerConfig:
    """Persist the identity that the cluster assigned to this machine. Raises `ConfigError` or `StorageError`."""
    write_note(config.data_dir, JOIN_NOTE, msgspec.json.encode(membership), disk=disk)
    return _joined(config, membership)


async def _check_same_cluster(config: ServerConfig, placed: DirectoryOwner) -> None:
    """Raise `ConfigError` if a ``--join`` address serves a different cluster than the data directory belongs to.

    Either the directory or the address is then wrong. Unreachable addresses are ignored, because all members may be
    starting at once.
    """
    from plasmacloud.chainfire.bootstrap.join import cluster_at

    tls = config.security.as_client()
    found = await asyncio.gather(*(cluster_at(target, timeout_s=_ASK_S, tls=tls) for target in config.join))
    for target, cluster_id in zip(config.join, found, strict=True):
        if cluster_id not in (None, placed.cluster_id):
            raise ConfigError(
                f"{config.data_dir} belongs to member {placed.name} of cluster {placed.cluster_id:x}, but {target} "
                f"serves cluster {cluster_id:x}",
                hint="use an empty --data-dir to join that cluster, or point --join at the member's own cluster",
            )


def _read_note(data_dir: Path, disk: Disk) -> Membership | None:
    try:
        return msgspec.json.decode(read_file(data_dir / JOIN_NOTE, disk=disk), type=Membership)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.MsgspecError) as error:
        raise ConfigError(
            f"{data_dir / JOIN_NOTE} cannot be read: {error}",
            hint="the file holds this member's assigned IDs; if the member has never been started "
            "successfully, remove the data directory and the member, and join again",
        ) from error


def _joined(config: ServerConfig, membership: Membership) -> ServerConfig:
    """Return the configuration of a joined member. It has no founders; a snapshot will supply the member list."""
    member = msgspec.structs.replace(config.member, id=membership.member_id)
    others = tuple(other for other in membership.members if other.id != membership.member_id)
    cluster = ClusterIdentity(cluster_id=membership.cluster_id, members=())
    return msgspec.structs.replace(config, member=member, cluster=cluster, contacts=others)

"""`plasma chainfire snapshot`: save a cluster's data to a file, verify the file, or restore a cluster from it."""

import shlex
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.units import format_size
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.named_file import is_standard_output, private_file
from plasmacloud.cli.common.options import EXISTING_FILE, FILE, FOLDER, address_option, option
from plasmacloud.cli.common.output import emit, hex_id, table
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.operations.task_recording import recording_in_cloud

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.raft_storage.snapshot import SnapshotInfo


@click.group(
    epilog=examples(
        "plasma chainfire snapshot save backup.snapshot",
        "plasma chainfire snapshot status backup.snapshot",
        "plasma chainfire snapshot restore backup.snapshot --name n1 --data-dir /var/lib/chainfire",
    )
)
def snapshot() -> None:
    """Save, check and restore snapshots. `etcdctl snapshot save` makes the same file."""


@snapshot.command(
    epilog=examples(
        "plasma chainfire snapshot save backup.snapshot",
        "plasma chainfire snapshot save backup.snapshot --endpoints 10.0.0.2:2379   # from that member",
    )
)
@click.argument("file", type=FILE)
@address_option("--endpoint", help="The member to snapshot. [default: the first of --endpoints]")
@cluster_command
def save(settings: Settings, file: Path, endpoint: str | None) -> None:
    """Save a snapshot of the cluster's data to FILE. The file is written atomically and readable only by its owner.

    The snapshot holds everything that the member had applied when it started. The member keeps serving clients.
    """
    from plasmacloud.client.transfer.snapshot_file import receive_snapshot

    source = endpoint or settings.endpoint_list[0]

    async def work(client: "Client") -> int:
        async with recording_in_cloud(client, "save-snapshot", "store", "cluster") as task:
            size_bytes = await receive_snapshot(client, source, output)
            task.result = f"received {format_size(size_bytes)} from {source}"
        return size_bytes

    with private_file(file) as output:
        size_bytes = settings.run(work)
        details = _describe_saved(Path(output.name))
    body = {"file": str(file), "endpoint": source, "size_bytes": size_bytes, **details}
    to_itself = is_standard_output(file)
    if settings.output != "table" and not to_itself:
        emit(body, settings.output)
        return
    revision = f", revision {details['revision']}" if "revision" in details else ""
    click.echo(f"{file}: {format_size(size_bytes)} from {source}{revision}, verified", err=to_itself)


def _describe_saved(part: Path) -> dict[str, Any]:
    """Return the details of a snapshot file, or an empty dict for an etcd snapshot."""
    from plasmacloud.raft_storage.snapshot import DamagedSnapshot, read_info

    try:
        return _plain(read_info(part))
    except DamagedSnapshot:
        with part.open("rb") as file:
            if file.read(8) == b"PLASMSNP":
                raise
        return {}


@snapshot.command(
    epilog=examples(
        "plasma chainfire snapshot status backup.snapshot",
        "plasma chainfire snapshot status backup.snapshot -o json | jq .revision",
    )
)
@click.argument("file", type=EXISTING_FILE)
@cluster_command
def status(settings: Settings, file: Path) -> None:
    """Verify the snapshot FILE and show what it contains. Exits with 7 if it is damaged.

    FILE may also be an etcd database.
    """
    from plasmacloud.client.transfer.etcd_file import is_etcd_file
    from plasmacloud.raft_storage.snapshot import verify

    if is_etcd_file(file):
        _show_etcd(settings, file)
        return
    info = verify(file)
    body = {"file": str(file), "size_bytes": info.size_bytes, **_plain(info)}
    if settings.output != "table":
        emit(body, settings.output)
        return
    row = [body["hash"], body["revision"], info.records, format_size(info.size_bytes), body["cluster_id"]]
    table(["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "CLUSTER", "INDEX", "TERM"], [[*row, info.index, info.term]])


def _plain(info: "SnapshotInfo") -> dict[str, Any]:
    from plasmacloud.chainfire.state.state_meta import decode_state_meta

    state = decode_state_meta(info.meta)
    return {
        "hash": info.sha256[:4].hex(),
        "sha256": info.sha256.hex(),
        "revision": state.revision,
        "compact_revision": max(state.compact_revision, 0),
        "total_keys": info.records,
        "cluster_id": hex_id(info.cluster_id),
        "index": info.index,
        "term": info.term,
    }


def _show_etcd(settings: Settings, path: Path) -> None:
    """Print the details of an etcd database and the commands that accept it."""
    from plasmacloud.client.transfer.etcd_file import EtcdFile

    size_bytes = path.stat().st_size
    with EtcdFile(path) as file:
        body = {
            "file": str(path),
            "kind": "etcd",
            "size_bytes": size_bytes,
            "revision": file.revision,
            "total_keys": len(file),
            "leases": len(file.leases),
            "has_hash": file.has_hash,
        }
    if settings.output != "table":
        emit(body, settings.output)
        return
    table(
        ["KIND", "REVISION", "TOTAL KEYS", "LEASES", "TOTAL SIZE"],
        [["etcd", body["revision"], body["total_keys"], body["leases"], format_size(size_bytes)]],
    )
    errors.say(
        f"this is an etcd database: `plasma chainfire import {shlex.quote(str(path))}` copies it into a cluster,"
    )
    errors.say("and `plasma chainfire snapshot restore` creates a new cluster from it, preserving revisions")


@snapshot.command(
    epilog=examples(
        "plasma chainfire snapshot restore backup.snapshot --name n1 --data-dir n1 \\",
        "  --initial-cluster n1=10.0.0.1:2380,n2=10.0.0.2:2380,n3=10.0.0.3:2380 --cluster-token restored-1 \\",
        "  --bump-revision 1000000000",
    )
)
@click.argument("file", type=EXISTING_FILE)
@option("--name", required=True, help="Name of the member, as in --initial-cluster.")
@option("--data-dir", required=True, type=FOLDER, help="The data directory to create. It must be empty or not exist.")
@option("--listen-peer", default="127.0.0.1:2380", help="Address for the other members.")
@option(
    "--initial-cluster",
    default="",
    help="All members of the new cluster: n1=host:port,… Without it: this member alone, at --listen-peer.",
)
@option(
    "--cluster-token",
    required=True,
    help="A token never used before, which gives the new cluster a different ID from the old one.",
)
@option(
    "--bump-revision",
    type=click.IntRange(min=0),
    default=0,
    metavar="N",
    help="Start N revisions above the snapshot's revision, and mark all earlier revisions as compacted.",
)
@cluster_command
def restore(
    settings: Settings,
    file: Path,
    name: str,
    data_dir: Path,
    listen_peer: str,
    initial_cluster: str,
    cluster_token: str,
    bump_revision: int,
) -> None:
    """Create the data directory of one member of a NEW cluster from the snapshot FILE.

    Run this for each member with the same file, --initial-cluster and --cluster-token, then start all members with
    these flags. Members of the original cluster cannot connect to the new one.

    Clients that watch or cache the old cluster may have seen revisions newer than the snapshot, and the new cluster
    would reuse those numbers for other changes. With --bump-revision (for example 1000000000, the same for each member)
    it starts above them, so such clients get a compaction error and reread everything.

    FILE may also be an etcd database from `etcdctl snapshot save`. Keys keep their revisions, versions and history back
    to the last compaction, and leases keep their IDs. Users and roles are restored too.
    """
    from plasmacloud.base.address import parse_address
    from plasmacloud.chainfire.recovery import restore_member
    from plasmacloud.chainfire.state.members import found_cluster

    peer = parse_address(listen_peer, what="--listen-peer")
    members = initial_cluster or f"{name}={peer}"
    cluster = found_cluster(members, cluster_token)
    own = cluster.member(name)
    with _own_snapshot(file, data_dir) as snapshot:
        info = restore_member(snapshot, data_dir, name=name, cluster=cluster, bump_revision=bump_revision)
    flags = ["--name", name, "--data-dir", str(data_dir), "--listen-peer", str(own.peer), "--initial-cluster", members]
    command = shlex.join(["plasma", "chainfire", "serve", *flags, "--cluster-token", cluster_token])
    body = {
        "data_dir": str(data_dir),
        "cluster_id": hex_id(cluster.cluster_id),
        "member_id": hex_id(own.id),
        **{key: value for key, value in _plain(info).items() if key in ("total_keys", "index", "term")},
        "revision": _plain(info)["revision"] + bump_revision,
        "start": command,
    }
    if settings.output != "table":
        emit(body, settings.output)
        return
    click.echo(f"{data_dir}: member {name} of the new cluster {body['cluster_id']}, revision {body['revision']}")
    errors.say("once all members are restored, start this one with:")
    click.echo(f"  {command} --listen-client HOST:PORT")


@contextmanager
def _own_snapshot(file: Path, data_dir: Path) -> Iterator[Path]:
    """Yield the snapshot file. An etcd database is first converted to a temporary file next to the data directory."""
    from plasmacloud.client.transfer.etcd_file import is_etcd_file

    if not is_etcd_file(file):
        yield file
        return
    from plasmacloud.chainfire.snapshots.etcd_records import convert_etcd

    place = next(directory for directory in data_dir.absolute().parents if directory.is_dir())
    with tempfile.TemporaryDirectory(dir=place, prefix=f".{data_dir.name}-") as scratch:
        converted = Path(scratch) / "snapshot"
        convert_etcd(file, converted)
        yield converted

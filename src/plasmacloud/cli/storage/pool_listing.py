"""The output of `plasma pool list` and `plasma pool rebalance`."""

from collections.abc import Mapping
from typing import Any

import click
import msgspec

from plasmacloud.base.units import format_size
from plasmacloud.cli.common.output import emit, safe, table
from plasmacloud.vmc.model.replica_status import ReplicaMove
from plasmacloud.vmc.model.scrubs import describe_scrub
from plasmacloud.vmc.model.storage_records import DiskServer
from plasmacloud.vmc.service.space_outlook import space_of
from plasmacloud.vmc.storage.shared.disks.placement import Placement


def pools_plain(placement: Placement) -> list[dict[str, Any]]:
    """Return the pools with their servers and disks as plain data."""
    places = placement.places
    return [
        {
            **msgspec.to_builtins(pool),
            "full": places.is_full(name),
            **msgspec.to_builtins(space_of(placement, places.active(name).values())),
            "servers": [
                {**msgspec.to_builtins(each), **msgspec.to_builtins(space_of(placement, [each]))}
                for each in places.servers.values()
                if each.pool == name
            ],
            "offline_servers": [
                {"name": it.name, "host": it.host, "address": it.address}
                for it in places.offline.values()
                if it.pool == name
            ],
            "disks": {disk: places.plain(copies) for disk, copies in places.of(name).items()},
        }
        for name, pool in placement.inventory.pools.items()
    ]


def print_pools(placement: Placement) -> None:
    """Print the pools, their servers, and the disks that need attention."""
    places, rows = placement.places, []
    for name, pool in placement.inventory.pools.items():
        servers = sorted(server.name for server in places.servers.values() if server.pool == name)
        disks = places.of(name).values()
        count = f"{len(disks)}, {sum(bool(copies.synced) and places.is_safe(copies) for copies in disks)} in sync"
        free = "full" if places.is_full(name) else format_size(placement.free_bytes(name))
        if pool.health:
            count = str(len(disks))
            free = free if any(server.total_bytes for server in places.active(name).values()) else "unknown"
        rows.append([name, pool.address, free, ", ".join(servers), count, ", ".join(pool.images)])
    offline = sorted({server.pool for server in places.offline.values()} - placement.inventory.pools.keys())
    rows += [[safe(name), "offline", "-", "-", str(len(places.of(name))), "-"] for name in offline]
    table(["NAME", "ADDRESS", "FREE", "SERVERS", "DISKS", "IMAGES"], rows)
    for name, pool in placement.inventory.pools.items():
        if pool.health:
            click.echo("\n" + safe(": ".join(filter(None, (name, pool.health, pool.problem or pool.warning)))))
    if places.listed:
        click.echo()
        servers_rows = [_server_row(placement, server) for server in places.listed]
        table(["SERVER", "POOL", "HOST", "SIZE", "FREE", "PROMISED", "REPLICAS", "STATE"], servers_rows)
        click.echo()
        _print_space(placement)
    scrubs = {name: server.scrub for name, server in sorted(places.servers.items()) if server.scrub}
    if any(status.running or status.last or status.damage for status in scrubs.values()):
        click.echo("\nScrubs:")
        for name, status in scrubs.items():
            click.echo(safe(f"  {name}  {describe_scrub(status)}"))
    if degraded := [(disk, it) for disk, it in sorted(places.copies.items()) if placement.is_degraded(it)]:
        click.echo("\nDisks that lack an in-sync replica:")
        for disk, copies in degraded:
            lack = placement.lack_of_room(copies)
            click.echo(safe(f"  {disk}  {'; '.join(filter(None, (places.say(copies), lack)))}"))


def _print_space(placement: Placement) -> None:
    rows = []
    for pool in placement.inventory.pools:
        space = space_of(placement, placement.places.active(pool).values())
        rows.append([pool, format_size(space.used_bytes), format_size(space.promised_bytes), space.time_left])
    table(["POOL", "USED", "PROMISED", "FULL IN"], rows)


def _server_row(placement: Placement, server: DiskServer) -> list[object]:
    held = sum(server.name in copies.complete for copies in placement.places.copies.values())
    if server.name in placement.places.offline:
        return [safe(server.name), safe(server.pool), safe(server.host) or "-", "-", "-", "-", held, "offline"]
    size = format_size(server.total_bytes) if server.total_bytes else "-"
    space = [size, format_size(server.free_bytes), format_size(placement.loads(server.pool).promised[server.name])]
    cells = ["-"] * 4 if server.stands_in_for or server.backend else [*space, held]
    return [safe(server.name), server.pool, safe(server.host) or "-", *cells, safe(placement.state_of(server))]


def print_moves(placement: Placement, pool: str, moves: Mapping[str, ReplicaMove], output: str) -> None:
    """Print the moves of a rebalance."""
    rows = [(placement.places.copies[disk], move) for disk, move in sorted(moves.items())]
    if output != "table":
        plain = [{"vm": it.vm, "size_bytes": it.total_bytes, **msgspec.to_builtins(move)} for it, move in rows]
        emit({"pool": pool, "moves": plain}, output)
    elif rows:
        cells = [[safe(it.vm), format_size(it.total_bytes), safe(move.source), safe(move.target)] for it, move in rows]
        table(["DISK OF", "SIZE", "FROM", "TO"], cells)
    else:
        click.echo(f"no move would improve the balance of the pool {pool}")

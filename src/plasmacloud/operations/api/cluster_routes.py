"""The routes under ``/v1/cluster``: the machines, and the settings of the whole cluster."""

from typing import Any, Final

import msgspec
from litestar import Controller, get, patch
from msgspec import UNSET, UnsetType

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.problems import CONFLICT, INVALID, OUTCOME_UNKNOWN, STORE, Problem
from plasmacloud.base.zones import check_zone_name
from plasmacloud.client import Client
from plasmacloud.client.errors import after_commit
from plasmacloud.cluster.members import ListedMachine, list_machines
from plasmacloud.common.http_api.guard import lists, needs
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.control import cluster_level
from plasmacloud.control.cluster_level import LevelStatus
from plasmacloud.identity.records import EVERYWHERE
from plasmacloud.identity.request_notes import current_notes
from plasmacloud.operations.maintenance.zone_assignment import assign_zone
from plasmacloud.vmc.model import migration_settings as migration
from plasmacloud.vmc.model.failover_settings import FailoverSettings
from plasmacloud.vmc.model.resync_rate import MIN_RESYNC_RATE, RESYNC_RATE_KEY, ResyncRate, decode_resync_rate
from plasmacloud.vmc.service import failover

_READ: Final[dict[str, Any]] = {"responses": refusals(STORE), "opt": needs("cluster.admin")}
_IN_STATE: Final[dict[str, Any]] = _READ | {"opt": needs("vm.read", project=EVERYWHERE)}
"""These routes need only ``vm.read``, because ``/v1/state`` already shows their records to the same callers.

The other reads need ``cluster.admin``.
"""
_CHANGE: Final[dict[str, Any]] = {
    "responses": refusals(CONFLICT, OUTCOME_UNKNOWN, STORE),
    "opt": needs("cluster.admin"),
}


class ZoneAssignment(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Machines and their zone. An empty zone removes them from their zones."""

    zone: str
    machines: tuple[str, ...]


class LevelChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """``hold`` keeps the level from rising. ``without`` names lost servers for which it should not wait."""

    hold: bool | None = None
    without: tuple[str, ...] = ()


class FailoverChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A null ``lease_s`` lets each host use its own lease, and a null ``suspend_for_s`` resumes failover."""

    lease_s: float | UnsetType | None = UNSET
    suspend_for_s: float | UnsetType | None = UNSET
    reason: str = ""
    restart_delay_s: float | UnsetType = UNSET


class MigrationPolicy(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The settings of live migration. In a request, null keeps a setting. A bandwidth of 0 means no limit."""

    bandwidth_bytes_per_s: int | None = None
    on_host_stop: migration.HostStop | None = None
    auto_repair: migration.AutoRepair | None = None


class ClusterRoutes(Controller):
    """Routes for the cluster as a whole."""

    path = "/v1/cluster"
    tags = ["cluster"]  # noqa: RUF012 - Litestar's convention

    @get("/machines", summary="List the machines", **_IN_STATE)
    async def list_cluster_machines(self, client: Client) -> list[ListedMachine]:
        """Return the machines with their roles, zones and links, sorted by name."""
        return await list_machines(client)

    @patch("/zones", summary="Assign machines to a zone", **_CHANGE)
    async def assign_machines(self, data: ZoneAssignment, client: Client) -> ZoneAssignment:
        """Change the zone of these machines. Replicas move in the background."""
        _note(data)
        if data.zone:
            check_zone_name(data.zone)
        await assign_zone(client, data.zone, data.machines)
        return data

    @get("/level", summary="Get the release level", **_READ)
    async def get_level(self, client: Client) -> LevelStatus:
        """Return the level, and what keeps it from rising."""
        return await cluster_level.read_status(client)

    @patch("/level", summary="Hold or raise the release level", **_CHANGE)
    async def change_level(self, data: LevelChange, client: Client) -> LevelStatus:
        """Change the hold, and raise the level if nothing prevents that."""
        _note(data)
        if data.hold is not None:
            await cluster_level.set_hold(client, data.hold)
        return await cluster_level.advance(client, data.without)

    @get("/failover", summary="Get the failover settings", **_IN_STATE)
    async def get_failover(self, client: Client) -> FailoverSettings:
        """Return the cluster's lease and restart delay, and any suspension."""
        return await failover.read_settings(client)

    @patch("/failover", summary="Set the lease or restart delay, or suspend failover", **_CHANGE)
    async def change_failover(self, data: FailoverChange, client: Client) -> FailoverSettings:
        """Change the lease, the restart delay or both, or else the suspension."""
        _note(data)
        if (data.lease_s is UNSET and data.restart_delay_s is UNSET) == (data.suspend_for_s is UNSET):
            raise Problem(INVALID, "give either lease_s or suspend_for_s; restart_delay_s may join or replace lease_s")
        if isinstance(data.lease_s, float):
            failover.lease_setting(data.lease_s)  # An invalid lease must not leave the other setting changed.
        if data.restart_delay_s is not UNSET:
            await failover.set_restart_delay(client, data.restart_delay_s)
        if data.lease_s is not UNSET:
            await failover.set_lease(client, data.lease_s)
        elif isinstance(data.suspend_for_s, float):
            await failover.suspend(client, for_s=data.suspend_for_s, reason=data.reason)
        elif data.suspend_for_s is None:
            await failover.resume(client)
        with after_commit():
            return await failover.read_settings(client)

    @get("/migration", summary="Get the settings of live migration", **_READ)
    async def get_migration(self, client: Client) -> MigrationPolicy:
        """Return the bandwidth limit, and when VMs migrate without a request."""
        return await _read_migration(client)

    @patch("/migration", summary="Change the settings of live migration", **_CHANGE)
    async def change_migration(self, data: MigrationPolicy, client: Client) -> MigrationPolicy:
        """Change the given settings, which also apply to migrations in progress."""
        _note(data)
        if data.bandwidth_bytes_per_s is not None:
            await migration.write_bandwidth(client, data.bandwidth_bytes_per_s)
        if data.on_host_stop is not None:
            await migration.write_host_stop(client, data.on_host_stop)
        if data.auto_repair is not None:
            await migration.write_auto_repair(client, data.auto_repair)
        with after_commit():
            return await _read_migration(client)

    @get("/resync-rate", summary="Get the rate limit of disk copies", **_READ)
    async def get_resync_rate(self, client: Client) -> ResyncRate:
        """Return the limit on the resyncs, rebuilds and moves of each storage server."""
        return ResyncRate(decode_resync_rate((await client.get(RESYNC_RATE_KEY)).first))

    @patch("/resync-rate", summary="Set the rate limit of disk copies", **_CHANGE)
    async def change_resync_rate(self, data: ResyncRate, client: Client) -> ResyncRate:
        """Change the limit, which also applies to copies in progress."""
        _note(data)
        if data.bytes_per_s and data.bytes_per_s < MIN_RESYNC_RATE:
            raise ConfigError("the resync rate must be at least 1MiB per second", hint="0 removes the limit")
        await client.put(RESYNC_RATE_KEY, msgspec.json.encode(data))
        return data

    @get("/prompts", opt=lists("vm.read"), include_in_schema=False)
    async def get_prompts(self) -> dict[str, bool]:
        """Answer the `plasma` of release 0.7.0, whose destructive commands fail at a terminal without this route."""
        return {"ask": True}


def _note(change: msgspec.Struct) -> None:
    current_notes().details = str(msgspec.to_builtins(change))


async def _read_migration(client: Client) -> MigrationPolicy:
    return MigrationPolicy(
        await migration.read_bandwidth(client),
        await migration.read_host_stop(client),
        await migration.read_auto_repair(client),
    )

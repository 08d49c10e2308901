"""Converts OVN's databases to the schemas of a newer OVN, as late in a rolling upgrade as possible.

northd needs the schemas of its own version, and an older ovn-controller may not understand a newer northd. northd runs
beside the southbound leader, so an upgraded leader resigns while a voter with the older OVN is in the quorum. Once
there has been none for a few seconds, the leader converts both databases, because network changes need northd.
"""

from collections.abc import Mapping
from typing import Final

from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client
from plasmacloud.common.network_model import records
from plasmacloud.common.network_model.records import DATABASES, HostStatus
from plasmacloud.common.network_model.state import read_state
from plasmacloud.prismnet.config import SCHEMAS, HostConfig, run_tool
from plasmacloud.prismnet.databases import Databases

_CONVERT_S: Final = 120.0
_CONFIRMATIONS: Final = 10
"""How many consecutive checks must find no older voter. A conversion is permanent, so an election must not cause it."""

log = get_logger("network")


class SchemaUpgrade:
    """This host's part in the conversion. ``installed`` has the version of each schema of its OVN."""

    def __init__(self, config: HostConfig, client: Client, databases: Databases) -> None:
        self._directory = config.directory
        self._client = client
        self._databases = databases
        self._current_cluster: str | None = None
        self._checks_without_older_voter = 0
        self.installed: dict[str, str] = {}

    async def step(self, cluster: str) -> None:
        """Check the schemas of the database cluster with this ID, until they are current. Raises `PlasmaError`."""
        databases = self._databases
        if not self.installed:
            tool = ("ovsdb-tool", "schema-version")
            self.installed = {name: await run_tool(self._directory, *tool, SCHEMAS[name]) for name in DATABASES}
        if cluster == self._current_cluster or not all(status.leader for status in databases.status.values()):
            return
        in_use = {
            name: (await databases.clients[name].call("get_schema", title))["version"]
            for name, title in DATABASES.items()
        }
        databases.outdated = _outdated(in_use, self.installed)
        if not databases.outdated:
            self._current_cluster = cluster
        else:
            await self._resign_or_convert(in_use)

    async def _resign_or_convert(self, in_use: Mapping[str, str]) -> None:
        state = await read_state(self._client, records.STATUS)
        leads = self._databases.status["sb"].leads
        if any(_can_run_northd(status, in_use) for status in state.statuses.values()):
            self._checks_without_older_voter = 0
            if leads:
                self._databases.servers["sb"].restart("giving up leadership: another voter still has the older OVN")
            return
        self._checks_without_older_voter += 1
        if not leads or self._checks_without_older_voter < _CONFIRMATIONS:
            return
        for name in self._databases.outdated:
            log.info("converting an OVN database", database=name, old=in_use[name], new=self.installed[name])
            convert = ("ovsdb-client", "--no-leader-only", "convert", f"unix:{name}.sock", SCHEMAS[name])
            await run_tool(self._directory, *convert, timeout=_CONVERT_S)


def _can_run_northd(status: HostStatus, in_use: Mapping[str, str]) -> bool:
    """Return whether a host is in the southbound quorum and needs no conversion."""
    server = status.pieces.get("sb")
    return server is not None and server.state in ("leader", "follower") and not _outdated(in_use, status.schemas)


def _outdated(in_use: Mapping[str, str], installed: Mapping[str, str]) -> list[str]:
    """Return the databases whose schema is older than the installed one."""
    return [name for name, version in installed.items() if _numbers(in_use[name]) < _numbers(version)]


def _numbers(version: str) -> list[int]:
    return [int(part) for part in version.split(".")]

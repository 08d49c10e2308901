"""The connection tracking zones that OVN has given to this host's ports."""

import asyncio
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from plasmacloud.common.network_model.nics import INTEGRATION_BRIDGE
from plasmacloud.prismnet.config import run_tool
from plasmacloud.prismnet.conntrack import Tracked, flush_argument, parse_dump, plan_copy, replay_commands
from plasmacloud.prismnet.jsonrpc import JsonRpc, OvnError, as_map, select

_TIMEOUT_S: Final = 10.0


class PortZones:
    """Reads and fills the zones of the switch in ``directory``. Methods raise `OvnError`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._database = JsonRpc(directory / "db.sock")
        self._switch = JsonRpc(directory / "vswitchd.ctl")

    def close(self) -> None:
        self._database.close()
        self._switch.close()

    async def read(self, port: str) -> dict[Tracked, str]:
        """Return a port's entries with their states. A port that is not bound here has none."""
        zone = await self._zone(port)
        return await self._dump(zone) if zone else {}

    async def install(self, port: str, connections: Sequence[Tracked]) -> bool:
        """Create connections in a port's zone. Return False if the port is not bound here yet."""
        if zone := await self._zone(port):
            await self.fill(zone, connections)
        return bool(zone)

    async def fill(self, zone: int, connections: Sequence[Tracked]) -> None:
        """Create connections in a zone, replacing the entries that contradict them."""
        obsolete, missing = await asyncio.to_thread(plan_copy, connections, await self._dump(zone))
        for each in obsolete:
            try:
                await self._switch.call("dpctl/flush-conntrack", f"zone={zone}", flush_argument(each))
            except OvnError:
                if each in await self._dump(zone):  # Otherwise, it has expired.
                    raise
        if missing:
            with tempfile.NamedTemporaryFile("w", prefix="connections-") as script:
                script.writelines(f"{line}\n" for each in missing for line in replay_commands(each, zone))
                script.flush()
                await run_tool(self._directory, "ovs-ofctl", "--no-names", "bundle", INTEGRATION_BRIDGE, script.name)

    async def _zone(self, port: str) -> int:
        """Return a port's zone, or 0. ovn-controller records a new zone only after it has emptied it."""
        read = select("Bridge", "external_ids", name=INTEGRATION_BRIDGE)
        (bridges,) = await self._database.transact("Open_vSwitch", read, timeout=_TIMEOUT_S)
        return sum(int(as_map(bridge["external_ids"]).get(f"ct-zone-{port}", 0)) for bridge in bridges)

    async def _dump(self, zone: int) -> dict[Tracked, str]:
        """A large zone takes seconds to parse, during which the event loop must keep renewing this host's leases."""
        text = await self._switch.call("dpctl/dump-conntrack", f"zone={zone}", timeout=_TIMEOUT_S)
        return await asyncio.to_thread(parse_dump, text)

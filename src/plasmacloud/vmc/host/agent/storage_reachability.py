"""Probes which storage servers this host can reach, since a guest whose requests are lost just waits.

The probe touches no disk, so a slow disk does not affect it.
"""

from typing import Final

from plasmacloud.client import Client
from plasmacloud.vmc.model.records import SERVERS
from plasmacloud.vmc.model.replica_status import replica_status_in
from plasmacloud.vmc.storage.replication.peer_probe import PeerProbes
from plasmacloud.vmc.storage.tls import PoolTls, address_of

_EVERY_S: Final = 2.0


class DiskReach:
    """Tracks the reachability of all storage servers while `run` is running."""

    def __init__(self, client: Client, tls: PoolTls) -> None:
        self._client = client
        self._links = PeerProbes(lambda _server, _up: None, tls, every_s=_EVERY_S)

    def answers(self) -> dict[str, bool]:
        """Return the reachability by address, for `HostRecord.reaches`."""
        up = self._links.up
        return {address: address in up for address in sorted(self._links.addresses)}

    async def run(self) -> None:
        """Probe until cancelled. Raises `ClientError` if the initial read of the store fails."""
        async with self._client.mirror([SERVERS]) as mirror:
            try:
                while True:
                    servers = replica_status_in(mirror.view).servers.values()
                    self._links.follow({each.address: address_of(each) for each in servers if not each.stands_in_for})
                    await mirror.changed(mirror.revision)
            finally:
                self._links.follow({})

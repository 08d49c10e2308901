"""Runs the prober in the cluster role, and gives it the addresses of the other machines.

The addresses are also kept in a file: a machine that boots with a failed link needs a detour to reach the store.
"""

import asyncio
import contextlib
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.address import is_loopback
from plasmacloud.base.files.durable_file import write_durably
from plasmacloud.client import Client, KeyValue, Txn, put
from plasmacloud.client.ops import mod_revision
from plasmacloud.cluster import records
from plasmacloud.cluster.links import routes
from plasmacloud.cluster.links.model import LinkReport, Network, addresses_by_network
from plasmacloud.cluster.links.prober import Prober
from plasmacloud.cluster.links.stall_watch import StallWatch
from plasmacloud.cluster.records import MachineRecord
from plasmacloud.control.condition_publisher import publish_while_present
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.control.working_links import WORKING_LINKS, encode_working_links

_FILE: Final = "link-addresses.json"
_RESOLVE_EVERY_S: Final = 60.0
_PUBLISH_POLL_S: Final = 0.25

_Machines = dict[str, dict[Network, str]]


class LinkService:
    """The links of the machine ``name``. A machine on a loopback address has none, and sends no probes."""

    def __init__(self, name: str, run_dir: Path, address: str, second: str = "", storage: str = "") -> None:
        self._name, self._run_dir = name, run_dir
        self._second, self._storage = second, storage
        self._address = address
        self._prober: Prober | None = None

    @property
    def is_running(self) -> bool:
        return self._prober is not None

    def report(self) -> LinkReport | None:
        return None if self._prober is None else self._prober.report

    def announce_certificate(self, *, invalid: bool) -> None:
        """Tell the peers whether this machine's certificate is invalid, through the answers to their probes."""
        if self._prober is not None:
            self._prober.invalid_certificate = invalid

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        address = _resolve(self._address)
        if not address or is_loopback(address):
            yield
            return
        own, known = addresses_by_network(address, self._second, self._storage), read_addresses(self._run_dir)
        if known.pop(self._name, own) != own:
            remove_detours(self._run_dir)
        self._prober = Prober(own, known)
        self._prober.start()
        stall_watch = StallWatch()
        stall_watch.start()
        try:
            yield
        finally:
            stall_watch.stop()
            self._prober.stop()

    async def follow_machines(self, client: Client) -> None:
        """Follow the machines' records until cancelled. Raises `ClientError` and `OSError`."""
        assert self._prober is not None
        async with client.mirror([records.MACHINES]) as mirror:
            while True:
                revision, machines = mirror.revision, _Machines()
                for kv in list(mirror.view.values()):
                    record = records.decode(kv.value, MachineRecord)
                    if record.name == self._name:
                        await self._publish_own(client, record, kv)
                    last_known = self._prober.peers.get(record.name, {}).get(Network.CLUSTER)  # DNS may be down.
                    if address := await asyncio.to_thread(_resolve, record.address) or last_known:
                        machines[record.name] = record.addresses | {Network.CLUSTER: address}
                self._prober.peers = {name: each for name, each in machines.items() if name != self._name}
                await asyncio.to_thread(_write_addresses, self._run_dir, machines)
                await mirror.changed(revision, timeout=_RESOLVE_EVERY_S)

    async def publish_working_links(self, client: Client) -> None:
        """Tell this machine's VM host which of several networks work, until cancelled."""
        if (prober := self._prober) is not None and (self._second or self._storage):
            key = WORKING_LINKS + self._name
            await publish_while_present(client, key, lambda: encode_working_links(prober.working), _PUBLISH_POLL_S)

    async def _publish_own(self, client: Client, record: MachineRecord, stored: KeyValue) -> None:
        """Record the further addresses that this machine really uses, also after a restore of the store."""
        wanted = msgspec.structs.replace(record, second_address=self._second, storage_address=self._storage)
        if wanted != record:
            key = records.MACHINES + self._name
            await client.txn(
                Txn().when(mod_revision(key) == stored.mod_revision).then(put(key, rewrite(stored, wanted)))
            )


def remove_detours(run_dir: Path) -> None:
    """Undo a machine's changes to the routing. A machine that may not change routes has made none."""
    if redundant := [addresses for addresses in read_addresses(run_dir).values() if len(addresses) > 1]:
        with contextlib.suppress(OSError):
            routes.remove_rule()
            for addresses in redundant:
                for address in addresses.values():
                    routes.remove_detour(address)


def _resolve(host: str) -> str:
    """Return a host's IP address, preferably IPv4, or an empty string."""
    try:
        return str(min(socket.getaddrinfo(host, None, type=socket.SOCK_DGRAM))[4][0])
    except (OSError, UnicodeError):
        return ""


def read_addresses(run_dir: Path) -> _Machines:
    """Return the last known addresses of all machines. A cluster on loopback addresses has none."""
    try:
        return msgspec.json.decode((run_dir / _FILE).read_bytes(), type=_Machines)
    except (OSError, msgspec.MsgspecError):
        return {}


def _write_addresses(run_dir: Path, machines: _Machines) -> None:
    if machines != read_addresses(run_dir):
        write_durably(run_dir / _FILE, msgspec.json.encode(machines))

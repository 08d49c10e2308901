"""Configures this host's virtual switch with the local guests and the other hosts to connect.

The switch is started for the first guest that needs it, and keeps running without the agent. If it dies or hangs, a new
one gets the same configuration, and guests notice only lost frames.
"""

import asyncio
import os
from collections.abc import Mapping
from typing import Final

import msgspec

from plasmacloud.base.address import Address, is_loopback, parse_address
from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client, KeyValue, Txn, mod_revision, put
from plasmacloud.common.network_model.nics import interface_address
from plasmacloud.vmc.host.agent.gateways import Gateways
from plasmacloud.vmc.host.agent.keeper_client import KeeperClient
from plasmacloud.vmc.host.agent.migration_target import own_address
from plasmacloud.vmc.host.agent.plugged_devices import PluggedDevices, stem_of
from plasmacloud.vmc.host.agent.switch_client import SwitchClient, SwitchGone
from plasmacloud.vmc.host.config import AgentConfig
from plasmacloud.vmc.host.data_dir import DataDir
from plasmacloud.vmc.host.protocol import GuestState
from plasmacloud.vmc.host.qemu.device_options import link_path
from plasmacloud.vmc.host.qemu.monitor import MonitorError
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.devices import Nic
from plasmacloud.vmc.model.network_names import network_of, uses_switch
from plasmacloud.vmc.model.records import ALIVE, SWITCHES, HostLease, Switch
from plasmacloud.vmc.network.control_protocol import NicLink, PeerSwitch, SwitchConfig, SwitchSpec

_LOOK_EVERY_S: Final = 1.0

log = get_logger("agent")


def tunnel_address(listen: str, store: Client) -> str:
    """Return the address at which other hosts' switches reach this one, or "" if there is none.

    ``listen`` is the console address, which the operator chose. If it is a wildcard, the local address on the route to
    the store is used.
    """
    endpoints = [parse_address(endpoint) for endpoint in store.endpoints]
    outside = [endpoint for endpoint in endpoints if not is_loopback(endpoint.host)]
    try:
        return own_address(listen, (outside or endpoints)[0])
    except (MonitorError, OSError):  # listens on loopback only, or has no route
        return ""


def switch_config(config: AgentConfig, address: str) -> SwitchConfig:
    """Return the configuration for a switch started by this agent, which must be the keeper's child."""
    host = config.host
    store = host.store
    complete = store.cert and store.key and store.cacert
    return SwitchConfig(
        host=host.name,
        data_dir=host.data_dir,
        address=address,
        keeper=os.getppid(),
        log_fd=config.log_fd,
        log_level=host.log_level,
        log_format=host.log_format,
        tls=host.tls,
        **{"cert": store.cert, "key": store.key, "cacert": store.cacert} if complete else {},
    )


class Networks:
    """Keeps the switch's configuration current. ``listen`` is passed to `tunnel_address`."""

    def __init__(
        self,
        config: AgentConfig,
        client: Client,
        keeper: KeeperClient,
        gateways: Gateways,
        plugged: PluggedDevices,
        data_dir: DataDir,
        listen: str,
    ) -> None:
        self._host = config.host.name
        self._incarnation = config.incarnation
        self._client = client
        self._keeper = keeper
        self._gateways = gateways
        self._plugged = plugged
        self._config = switch_config(config, tunnel_address(listen, client) or "127.0.0.1")
        self._switch = SwitchClient(self._config, data_dir)

    async def run(self) -> None:
        """Run until cancelled. Raises `ClientError` if the initial read of the store fails."""
        try:
            async with self._client.mirror([ALIVE, SWITCHES]) as mirror:
                used = False
                while True:
                    revision, view = mirror.revision, self._keeper.view
                    self._gateways.changed.clear()
                    limits = self._guests()
                    guests = tuple(limits)
                    guests += self._gateways.links({guest.network for guest in guests})
                    used = used or bool(guests)
                    if used:
                        limits_mbit = {link.path: limit for link, limit in limits.items() if limit}
                        spec = SwitchSpec(guests=guests, hosts=self._others(mirror.view), limits_mbit=limits_mbit)
                        await self._connect(spec, mirror.view)
                    changes = (
                        mirror.changed(revision),
                        self._keeper.wait_for_new_view(view),
                        self._gateways.changed.wait(),
                    )
                    tasks = [asyncio.ensure_future(change) for change in changes]
                    await asyncio.wait(tasks, timeout=_LOOK_EVERY_S, return_when=asyncio.FIRST_COMPLETED)
                    for task in tasks:
                        task.cancel()
        finally:
            self._switch.close()

    def _guests(self) -> dict[NicLink, int]:
        """Return the switch links of all guests on VM networks, including migration targets, with their limits."""
        return {
            NicLink(
                link_path(f"vms/{stem_of(guest)}", nic), network_of(nic.network), address=interface_address(nic.network)
            ): self._plugged.of(guest).devices.net_limit_mbit
            for guest in self._keeper.guests.values()
            if guest.state is not GuestState.ENDED
            for nic in (Nic(slot=0, network=guest.segment), *self._plugged.of(guest).devices.nics)
            if uses_switch(nic)
        }

    def _others(self, view: Mapping[str, KeyValue]) -> dict[str, PeerSwitch]:
        """Return the switch addresses of the other live hosts."""
        found = {}
        for key, kv in view.items():
            host = key.removeprefix(SWITCHES)
            lease = view.get(ALIVE + host)
            if host in (key, self._host) or lease is None:
                continue
            try:
                switch = records.decode_record(kv.value, Switch)
                alive = switch.incarnation == records.decode_record(lease.value, HostLease).incarnation
            except msgspec.MsgspecError:
                continue
            if alive:
                found[host] = PeerSwitch(switch.address, switch.tls)
        return found

    async def _connect(self, spec: SwitchSpec, view: Mapping[str, KeyValue]) -> None:
        try:
            answer = await self._switch.tell(spec)
        except SwitchGone as error:
            log.warning("the switch is unavailable; guest networking is interrupted", problem=str(error))
            return
        here = Switch(
            incarnation=self._incarnation,
            address=str(Address(self._config.address, answer.port)),
            tls=self._config.tls,
        )
        lease, stored, value = (
            view.get(ALIVE + self._host),
            view.get(SWITCHES + self._host),
            records.encode_record(here),
        )
        if lease is not None and (stored is None or stored.value != value):
            compare = mod_revision(lease.key) == lease.mod_revision
            if records.decode_record(lease.value, records.HostLease).incarnation == self._incarnation:
                await self._client.txn(Txn().when(compare).then(put(SWITCHES + self._host, value)))

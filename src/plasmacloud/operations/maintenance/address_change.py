"""Changes this machine's addresses.

The certificate gains the new addresses first, which is harmless. Replacing the configuration file then commits the
change. Every later step only brings the roles and the store in line with that file, so repeating the command completes
an interrupted change.
"""

import contextlib
from collections.abc import Awaitable, Callable
from itertools import pairwise
from pathlib import Path
from typing import Final

from plasmacloud.base.files.text_file import read_text_file
from plasmacloud.client import Client, ClientError
from plasmacloud.cluster.address_edit import with_addresses
from plasmacloud.cluster.certificate_renewal import add_hosts
from plasmacloud.cluster.endpoint_list import read_endpoints, write_endpoints
from plasmacloud.cluster.links.interfaces import is_local
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.machine_file import write_machine
from plasmacloud.cluster.own_address import record_address
from plasmacloud.cluster.supervisor.machine_state import running_supervisor
from plasmacloud.common.tasks.recorder import recording
from plasmacloud.operations.health.snapshot_watcher import follow
from plasmacloud.operations.maintenance.address_checks import check_change, check_no_guests, check_store_is_in_reach
from plasmacloud.operations.maintenance.address_roles import (
    ChangeUnfinished,
    ConfiguredRoles,
    ReadServer,
    check_new_config,
    until_done,
)
from plasmacloud.operations.maintenance.machine import NotNow, Site

_LOCK_WAIT_S: Final = 60.0
"""Longer than the lock of an interrupted command lasts."""


class AddressChange:
    """A change of the machine in the file ``config`` to the addresses of ``new``. ``say`` receives the progress."""

    def __init__(
        self, client: Client, config: Path, new: MachineConfig, read: ReadServer, say: Callable[[str], None]
    ) -> None:
        self._client, self._config, self._new = client, config, new
        self._read, self._say = read, say
        self._roles = ConfiguredRoles(new, ())

    async def run(self, *, force: bool) -> None:
        """Run or resume the change. Raises `PlasmaError`."""
        old, new = self._read(self._config)[0], self._new
        async with contextlib.AsyncExitStack() as stack:
            if text := self._new_text(old) if old.addresses != new.addresses else "":
                try:
                    site = Site(old, self._client, await stack.enter_async_context(follow(self._client)), self._say)
                    await stack.enter_async_context(site.turn("address change", _LOCK_WAIT_S))
                    await check_change(site, old, new, force=force)
                except ClientError:
                    if is_local(old.address) and running_supervisor(old.run_dir) and not force:
                        raise
                    if not force:
                        await check_store_is_in_reach(old, new)
                    self._say("the store does not answer, so the other machines were not checked")
            if new.pki:  # The operator may have edited the file, so this step does not depend on a change.
                await add_hosts(self._client, Path(new.pki), new.name, list(new.addresses.values()))
            if text:
                write_machine(self._config, text)
                self._say(f"updated {self._config}")
            async with recording(self._client, "set-address", new.name, "host") as task:
                task.result = f"its address is {new.address}"
                await self._apply()

    def _new_text(self, old: MachineConfig) -> str:
        """Return the new configuration file, after checking it. Raises `ConfigError`."""
        text = with_addresses(read_text_file(self._config), old, self._new)
        check_new_config(self._config, text, self._new, self._read)
        return text

    async def _apply(self) -> None:
        roles = self._roles = ConfiguredRoles(*self._read(self._config))
        self._add_own_endpoint()
        roles.reload(self._say)
        await self._until(lambda: roles.why_not_ready(("store", "cluster")))
        await self._until(self._update_store)
        await self._until(self._restart_host)
        await self._until(lambda: roles.why_not_ready(roles.by_name))

    async def _until(self, step: Callable[[], Awaitable[str]]) -> None:
        """Repeat a step until it returns no problem, also while the store does not answer."""

        async def attempt() -> str:
            try:
                return await step()
            except ClientError as error:
                self._add_own_endpoint()
                return str(error)

        await until_done(attempt)

    def _add_own_endpoint(self) -> None:
        """Tell the local roles the new address of their store member, which may be the only one."""
        if store := self._roles.by_name.get("store"):
            own, file = dict(pairwise(store.argv))["--listen-client"], self._new.endpoints_file
            if own not in (known := read_endpoints(file)):
                write_endpoints(file, [own, *known])

    async def _update_store(self) -> str:
        """Record the address of the machine and of its store member. The cluster role records the further addresses."""
        client, new = self._client, self._new
        if store := self._roles.by_name.get("store"):
            flags = dict(pairwise(store.argv))
            url = f"{new.scheme}://{flags.get('--advertise-peer') or flags['--listen-peer']}"
            for member in (await client.member_list()).members:
                if member.name == flags["--name"] and url not in member.peer_urls:
                    await client.member_update(member.id, [url])
                    self._say(f"the store's member {member.name} is now at {url}")
        return "" if await record_address(client, new.name, new.address) else "the machine's record keeps changing"

    async def _restart_host(self) -> str:
        if "host" in self._roles.outdated():
            async with follow(self._client) as cloud:
                try:
                    check_no_guests(Site(self._new, self._client, cloud, self._say))
                except NotNow as error:
                    raise ChangeUnfinished(str(error), hint=error.hint) from None
            self._roles.stop_outdated_host()
        return ""

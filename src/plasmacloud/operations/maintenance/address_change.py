"""Changes this machine's addresses.

The certificate gains the new addresses first, which is harmless. Replacing the configuration file then commits the
change. Every later step only brings the roles and the store in line with that file, so repeating the command completes
an interrupted change.
"""

import contextlib
import os
import signal
from collections.abc import Awaitable, Callable, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError, ExitCode, PlasmaError
from plasmacloud.base.files.text_file import read_text_file
from plasmacloud.base.waiting import Polling
from plasmacloud.client import Client, ClientError, Txn, put
from plasmacloud.client.ops import mod_revision
from plasmacloud.cluster import records
from plasmacloud.cluster.address_edit import with_addresses
from plasmacloud.cluster.certificate_renewal import add_hosts
from plasmacloud.cluster.endpoint_list import read_endpoints, write_endpoints
from plasmacloud.cluster.links.interfaces import check_networks, is_local
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.machine_file import write_machine
from plasmacloud.cluster.supervisor.machine_state import read_state, running_supervisor
from plasmacloud.cluster.supervisor.supervisor import Role
from plasmacloud.common.tasks.recorder import recording
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.operations.health.snapshot_watcher import follow
from plasmacloud.operations.maintenance.address_checks import check_change, check_no_guests
from plasmacloud.operations.maintenance.machine import NotNow, Site

_STEP_S: Final = 180.0
_LOCK_WAIT_S: Final = 60.0
"""Longer than the lock of an interrupted command lasts."""
_POLL_S: Final = 0.3

ReadServer = Callable[[Path], tuple[MachineConfig, list[Role]]]


class ChangeUnfinished(PlasmaError):
    """The configuration has the new addresses, but the machine does not use all of them yet."""

    exit_code = ExitCode.INCOMPLETE


class AddressChange:
    """A change of the machine in the file ``config`` to the addresses of ``new``. ``say`` receives the progress."""

    def __init__(
        self, client: Client, config: Path, new: MachineConfig, read: ReadServer, say: Callable[[str], None]
    ) -> None:
        self._client, self._config, self._new = client, config, new
        self._read, self._say = read, say
        self._roles: dict[str, Role] = {}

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
        new, draft = self._new, self._config.with_suffix(".draft")
        if not is_local(new.address):
            raise ConfigError(f"{new.address!r} is not an address of this machine", hint="configure it on an interface")
        check_networks(new.address, new.second_address, new.storage_address)
        text = with_addresses(read_text_file(self._config), old, new)
        write_machine(draft, text)
        try:
            self._read(draft)
        finally:
            draft.unlink()
        return text

    async def _apply(self) -> None:
        self._roles = {role.name: role for role in self._read(self._config)[1]}
        self._add_own_endpoint()
        if not (supervisor := running_supervisor(self._new.run_dir)):
            raise ChangeUnfinished(
                "the new addresses are configured, but `plasma server` is not running",
                hint="run `systemctl start plasma`, then repeat the command",
            )
        if outdated := self._outdated_roles():
            self._say(f"restarting {', '.join(outdated)}")
            os.kill(supervisor, signal.SIGUSR1)
        await self._until(lambda: self._why_not_ready(("store", "cluster")))
        await self._until(self._update_store)
        await self._until(self._restart_host)
        await self._until(lambda: self._why_not_ready(list(self._roles)))

    async def _until(self, step: Callable[[], Awaitable[str]]) -> None:
        """Repeat a step until it returns no problem."""
        async for _ in Polling(_STEP_S, _POLL_S):
            try:
                problem = await step()
            except ClientError as error:
                problem = str(error)
                self._add_own_endpoint()
            if not problem:
                return
        raise ChangeUnfinished(
            f"the change has not finished after {_STEP_S:.0f} s: {problem}",
            hint="see `journalctl -u plasma`; then repeat the command, or run it with the old addresses",
        )

    def _add_own_endpoint(self) -> None:
        """Tell the local roles the new address of their store member, which may be the only one."""
        if "store" in self._roles:
            own, file = dict(pairwise(self._roles["store"].argv))["--listen-client"], self._new.endpoints_file
            if own not in (known := read_endpoints(file)):
                write_endpoints(file, [own, *known])

    def _outdated_roles(self) -> dict[str, int]:
        """Return the PIDs of the roles that were started with other addresses."""
        state, outdated = read_state(self._new.run_dir), {}
        for role in state.roles if state else ():
            with contextlib.suppress(OSError):
                argv = os.fsdecode(Path(f"/proc/{role.pid}/cmdline").read_bytes()).split("\0")
                if role.name in self._roles and _address_flags(argv) != _address_flags(self._roles[role.name].argv):
                    outdated[role.name] = role.pid
        return outdated

    async def _why_not_ready(self, names: Sequence[str]) -> str:
        outdated, state = self._outdated_roles(), read_state(self._new.run_dir)
        reports = {role.name: role for role in state.roles} if state else {}
        for name in filter(self._roles.__contains__, names):
            if name in outdated or name not in reports or not reports[name].pid:
                return f"the {name} role has not restarted"
            if problem := reports[name].problem or await self._roles[name].test():
                return f"{name}: {problem}"
        return ""

    async def _update_store(self) -> str:
        """Record the address of the machine and of its store member. The cluster role records the further addresses."""
        client, new = self._client, self._new
        if "store" in self._roles:
            flags = dict(pairwise(self._roles["store"].argv))
            url = f"{new.scheme}://{flags.get('--advertise-peer') or flags['--listen-peer']}"
            for member in (await client.member_list()).members:
                if member.name == flags["--name"] and url not in member.peer_urls:
                    await client.member_update(member.id, [url])
                    self._say(f"the store's member {member.name} is now at {url}")
        key = records.MACHINES + new.name
        if (stored := (await client.get(key)).first) is None:
            return ""  # The machine was configured manually.
        record = msgspec.structs.replace(records.decode(stored.value, records.MachineRecord), address=new.address)
        txn = Txn().when(mod_revision(key) == stored.mod_revision).then(put(key, rewrite(stored, record)))
        return "" if (await client.txn(txn)).succeeded else "the machine's record keeps changing"

    async def _restart_host(self) -> str:
        """Stop the host role, which a reload never does. The supervisor starts it again with the new flags."""
        if "host" in self._outdated_roles():
            async with follow(self._client) as cloud:
                try:
                    check_no_guests(Site(self._new, self._client, cloud, self._say))
                except NotNow as error:
                    raise ChangeUnfinished(str(error), hint=error.hint) from None
            if pid := self._outdated_roles().get("host"):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGTERM)
        return ""


def _address_flags(argv: Sequence[str]) -> dict[str, str]:
    return {flag: value for flag, value in pairwise(argv) if flag.startswith("--listen") or flag.endswith("-address")}

"""Keeps a machine's list of store endpoints current, even if every listed member dies.

The roles use only the *endpoints*: the voters, except witnesses. A machine also records its *contacts*: every address
at which a member runs or is about to run. A machine is a contact from its admission, long before its member votes, so
any majority includes a contact. When the endpoints fail, the contacts are asked for the new ones.
"""

import asyncio
import contextlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from plasmacloud.base.address import Address
from plasmacloud.base.logging import get_logger
from plasmacloud.base.moved_hosts import moved
from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.client import Client, ClientError, KeyValue, Member
from plasmacloud.cluster import records
from plasmacloud.cluster.endpoint_list import read_endpoints, write_endpoints
from plasmacloud.cluster.join.admission import STORE
from plasmacloud.cluster.roles import STORE_PORT
from plasmacloud.cluster.supervisor.machine_state import read_state

CONTACTS_FILE: Final = "store-contacts"
_POLL_S: Final = 2.0

log = get_logger("cluster")


def endpoints_of(members: Sequence[Member], witnesses: Collection[str] = ()) -> tuple[str, ...]:
    """Return the client endpoints of the store's voting members, without the witnesses if there are others."""
    voters = [member for member in members if not member.is_learner]
    serving = [member for member in voters if member.name not in witnesses] or voters
    return tuple(sorted(url.partition("://")[2] for member in serving for url in member.client_urls))


def contacts_of(members: Sequence[Member], machines: Iterable[records.MachineRecord]) -> tuple[str, ...]:
    """Return the client endpoints of all members, and of the admitted machines whose member has not started yet."""
    started = {member.name for member in members if member.client_urls}
    expected = (str(Address(it.address, STORE_PORT)) for it in machines if STORE in it.roles and it.name not in started)
    return tuple(sorted({*expected, *(url.partition("://")[2] for it in members for url in it.client_urls)}))


class StoreDiscovery:
    """Maintains the files of endpoints and contacts in a supervisor's ``run_dir``.

    ``moves`` has the new addresses of a cluster that has moved, whose members may still be listed at the old ones.
    """

    def __init__(self, run_dir: Path, tls: TlsFiles | None, moves: Mapping[str, str] | None = None) -> None:
        self._moves = moves or {}
        self._run_dir = run_dir
        self._tls = tls
        self._endpoints, self._contacts = run_dir / "endpoints", run_dir / CONTACTS_FILE

    async def follow(self, client: Client) -> None:
        """Follow the membership until ``client`` fails. Then ask the contacts, and raise its `ClientError`."""
        try:
            async with client.mirror([records.MACHINES]) as machines:
                while True:
                    revision = machines.revision
                    self._save((await client.member_list()).members, machines.view.values())
                    await machines.changed(revision, _POLL_S)
        except ClientError:
            known = set(read_endpoints(self._endpoints))
            relocated = {moved(each, self._moves) for each in known if self._moves}
            others = {*read_endpoints(self._contacts), *self._own_member(), *relocated} - known
            await asyncio.gather(*(self._ask(contact, known | relocated) for contact in others))
            raise

    def _own_member(self) -> list[str]:
        """Return the configured address of the local member, which serves its metrics on its client port."""
        state = read_state(self._run_dir)
        return [urlsplit(it.metrics).netloc for it in (state.roles if state else ()) if it.name == STORE and it.metrics]

    async def _ask(self, contact: str, known: set[str]) -> None:
        """Adopt a contact's membership if it has a quorum. A store without any ``known`` member is another store."""
        with contextlib.suppress(ClientError):
            async with Client(contact, tls=None if self._tls is None else ClientTls(self._tls)) as client:
                machines = await client.get(records.MACHINES, prefix=True)
                members = (await client.member_list()).members
            if known.intersection(contacts_of(members, ())):
                self._save(members, machines)

    def _save(self, members: Sequence[Member], stored: Iterable[KeyValue]) -> None:
        machines = [records.decode(kv.value, records.MachineRecord) for kv in stored]
        endpoints = endpoints_of(members, {machine.name for machine in machines if machine.witness})
        if endpoints and list(endpoints) != sorted(read_endpoints(self._endpoints)):
            write_endpoints(self._endpoints, endpoints)
            log.info("store endpoints updated", endpoints=",".join(endpoints))
        if list(contacts := contacts_of(members, machines)) != read_endpoints(self._contacts):
            write_endpoints(self._contacts, contacts)

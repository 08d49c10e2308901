"""The operator's requests to give a machine the store role, or to take it away.

Every machine can write to the store, so no assignment makes a server hand out the CA key. Only the operator's command
sends it, from the key file of the machine on which the command runs.
"""

import asyncio
import contextlib
import ssl
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base import pki
from plasmacloud.base.address import Address, parse_address
from plasmacloud.base.errors import ConfigError, PlasmaError, reported_as
from plasmacloud.base.tls import TlsFiles
from plasmacloud.base.waiting import Polling
from plasmacloud.client import Client, ClientError
from plasmacloud.cluster.join.admission import STORES
from plasmacloud.cluster.leave import leave_store
from plasmacloud.cluster.members import ListedMachine, list_machines
from plasmacloud.cluster.membership.assignments import assign, read_membership
from plasmacloud.cluster.membership.policy import Change, Membership
from plasmacloud.cluster.records import Seat
from plasmacloud.common.http_api.http_client import fetch, parse_url, trusting

_WAIT_S: Final = 180.0
_SEND_S: Final = 30.0
_POLL_S: Final = 0.5


async def add_member(client: Client, name: str, tls: TlsFiles | None, say: Callable[[str], None]) -> None:
    """Make a machine a permanent member, and send it the CA key if this machine has it. Raises `PlasmaError`."""
    machine, holders, now = await _look_up(client, name)
    if machine.status is None:
        raise PlasmaError(f"{name} is offline", hint="start it, or choose another machine")
    if (earlier := now.machines[name].store) is not None and not earlier.seat.is_member:
        await _until_done(client, name)
    await _assign(client, Change(name, Seat.ADDED))
    say(f"waiting for the store member on {name} to catch up")
    await _until_done(client, name)
    if machine.witness or tls is None or tls.authority is None:
        return
    if not (key := tls.authority.with_name("ca.key")).exists():
        if name not in holders:
            say(f"{name} did not get the CA key; repeat this command on {' or '.join(holders) or 'a machine with it'}")
        return
    address = Address(machine.address, parse_address(machine.status.url).port)
    await send_authority_key(key, address, now.machines[name].key, tls)
    say(f"sent the CA key to {name} at {machine.address}")


async def send_authority_key(file: Path, address: Address, recipient: str, tls: TlsFiles) -> None:
    """Send the CA key only to the holder of the machine key ``recipient``. Former machines have certificates too."""
    with reported_as(PlasmaError, f"cannot send the CA key to {address}", OSError, hint="repeat the command"):
        certificate = await asyncio.to_thread(
            ssl.get_server_certificate, address, ca_certs=str(tls.authority), timeout=_SEND_S
        )
    if pki.key_digest(ssl.PEM_cert_to_DER_cert(certificate)) != recipient:
        raise PlasmaError(f"the CA key was not sent, because another machine answers at {address}")
    pinned = trusting(certificate)
    pinned.load_cert_chain(str(tls.certificate), tls.key)
    url, body = (
        parse_url(f"https://{address}/v1/authority/key"),
        msgspec.json.encode({"pem": await asyncio.to_thread(file.read_text)}),
    )
    if (answer := await fetch("PUT", url, body=body, timeout_s=_SEND_S, tls=pinned)).status != 204:
        raise PlasmaError(f"{address} has refused the CA key: {answer.json().get('detail', answer.status)}")


async def remove_member(client: Client, name: str, say: Callable[[str], None], *, force: bool) -> None:
    """Take the store role and the CA key from a machine, and exclude it from automatic choice. Raises `PlasmaError`."""
    machine, holders, now = await _look_up(client, name)
    if machine.witness:
        raise ConfigError(f"{name} is a witness, which needs the store role", hint="run `plasma cluster leave` on it")
    hint = "first run `plasma cluster store add` for another machine"
    if holders == [name]:
        raise ConfigError(f"{name} is the only running machine with the CA key", hint=f"on {name}, {hint}")
    if machine.status is not None and name in now.voters and len(now.voters) <= STORES and not force:
        raise ConfigError(f"without {name}, the store could not survive a failure", hint=f"{hint}, or pass --force")
    await leave_store(client, name)  # The store may refuse, so this comes first.
    await _assign(client, Change(name, Seat.REMOVED))
    if machine.status is None:
        say(f"{name} is offline, and keeps its copy of the store and any CA key until it returns")
    else:
        await _until_done(client, name)


async def _look_up(client: Client, name: str) -> tuple[ListedMachine, list[str], Membership]:
    """Return a machine, the names of the running machines that have the CA key, and the membership."""
    now, _ = await read_membership(client)
    listed = {machine.name: machine for machine in await list_machines(client)}
    if name not in now.machines or name not in listed:
        raise ConfigError(f"machine {name!r} has not joined the cluster", hint="plasma cluster members")
    return listed[name], [it.name for it in listed.values() if it.status is not None and it.status.admits], now


async def _assign(client: Client, change: Change) -> None:
    async for _ in Polling(_WAIT_S, _POLL_S):
        with contextlib.suppress(ClientError):  # The request may have gone to the member that was just removed.
            if await assign(client, change, (await read_membership(client))[1]):
                return
    raise PlasmaError(f"cannot record the change for {change.machine}", hint="repeat the command")


async def _until_done(client: Client, name: str) -> None:
    """Wait for the machine. A learner has no deadline here, because the store removes one that stalls."""
    deadline_s = time.monotonic() + _WAIT_S
    while time.monotonic() < deadline_s:
        with contextlib.suppress(ClientError):
            now, _ = await read_membership(client)
            if name in now.machines and (assignment := now.machines[name].store) is not None and assignment.done:
                return
            if name in now.learners:
                deadline_s = time.monotonic() + _WAIT_S
        await asyncio.sleep(_POLL_S)
    raise PlasmaError(
        f"{name} has not changed its store role yet, and keeps trying", hint="read its log: journalctl -u plasma"
    )

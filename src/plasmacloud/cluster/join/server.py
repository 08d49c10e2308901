"""The server side of joining: check the token, call the machine back, sign its certificate and register it.

Nothing changes before the one transaction that registers the machine, and everything after it can be requested again.
"""

import asyncio
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base import pki
from plasmacloud.base.address import Address
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.zones import check_zone_name
from plasmacloud.client import Client, RangeResult, Txn, get, put
from plasmacloud.client.ops import mod_revision
from plasmacloud.cluster import records
from plasmacloud.cluster.join.admission import BUSY, JoinAnswer, JoinRequest, Refused, decide
from plasmacloud.cluster.join.token import name_of
from plasmacloud.cluster.records import MachineRecord, TokenRecord
from plasmacloud.cluster.store_discovery import contacts_of, endpoints_of
from plasmacloud.control.cluster_level import LEVEL_KEY, read_level
from plasmacloud.control.zone_records import ZONES, decode_zones, encode_zone

CALL_BACK_S: Final = 3.0
_QUEUE_S: Final = 15.0
"""How long a join may wait for others. The client waits a little longer, and then asks again."""

log = get_logger("cluster")


class Busy(PlasmaError):
    """A join did not finish in time. Asking again is safe."""


class JoinService:
    """Admits machines and renews their certificates.

    ``directory`` holds the certificates and the CA key. ``insecure`` is this machine's setting, which joining machines
    inherit.
    """

    def __init__(self, client: Client, directory: Path, *, insecure: bool) -> None:
        self._client = client
        self._directory = directory
        self._insecure = insecure
        self._queue = asyncio.Lock()

    async def admit(self, asked: JoinRequest, now_s: float) -> JoinAnswer:
        """Admit a machine to the cluster. Raises `Refused`, `Busy`, `ConfigError` and `ClientError`.

        Each decision depends on all earlier joins, so this server commits one at a time. A request enters the queue
        only with a valid token and a working address, so that nobody else can hold the queue up.
        """
        if (name := pki.read_request(asked.request.encode()).name) != asked.name:
            raise Refused(f"the certificate signing request is for {name!r}, not for {asked.name!r}")
        if asked.zone:
            check_zone_name(asked.zone)
        await self._prepare(asked, now_s)
        await call_back(asked)
        try:
            async with asyncio.timeout(_QUEUE_S), self._queue:
                while True:  # A conflict means that another server has made progress.
                    registration, answer = await self._prepare(asked, now_s)
                    if (await self._client.txn(registration)).succeeded:
                        break
        except TimeoutError:
            raise Busy(BUSY) from None
        log.info("machine joined", machine=asked.name, address=asked.address, roles=",".join(answer.roles))
        return answer

    async def _prepare(self, asked: JoinRequest, now_s: float) -> tuple[Txn, JoinAnswer]:
        """Return the transaction that registers a machine, and the answer to send if it succeeds."""
        request, token_key = asked.request.encode(), records.TOKENS + name_of(bytes.fromhex(asked.secret))
        members = (await self._client.member_list()).members
        reads = get(token_key), get(records.MACHINES, prefix=True), get(records.CLOSED), get(ZONES, prefix=True)
        read = await self._client.txn(Txn().then(*reads))
        token, machines, closed, zones = (kvs for kvs in read.responses if isinstance(kvs, RangeResult))
        known = {each.name: each for each in (records.decode(kv.value, MachineRecord) for kv in machines)}
        machine = decide(
            asked,
            key=pki.read_request(request).key,
            token=None if token.first is None else records.decode(token.first.value, TokenRecord),
            machines=known,
            members=[member.name for member in members],
            now_s=now_s,
            level=await read_level(self._client),
            zones=decode_zones(zones),
        )
        assert token.first is not None, "decide() rejects a missing token"
        unchanged = (
            mod_revision(token_key) == token.first.mod_revision,
            mod_revision(records.MACHINES, prefix=True) < read.header.revision + 1,
            mod_revision(LEVEL_KEY) < read.header.revision + 1,
        )
        written = (
            put(token_key, records.encode(TokenRecord(name=machine.name, key=machine.key)), ignore_lease=True),
            put(records.MACHINES + machine.name, records.encode(machine)),
            *([put(ZONES + machine.name, encode_zone(asked.zone))] if asked.zone else []),
        )
        everyone, gets_key = (*known.values(), machine), machine.is_permanent_member and not machine.witness
        return Txn().when(*unchanged).then(*written), JoinAnswer(
            certificate=pki.sign_request(self._directory, request, hosts_of(machine)).decode(),
            authority=(self._directory / "ca.crt").read_text(),
            authority_key=(self._directory / "ca.key").read_text() if gets_key else "",
            endpoints=endpoints_of(members, [each.name for each in known.values() if each.witness]),
            roles=machine.roles,
            insecure=self._insecure,
            roster=None if closed.first is None else {each.key: each.name for each in everyone},
            contacts=contacts_of(members, everyone),
        )

    async def renew(self, request: bytes, name: str, replaces: bytes | None = None) -> bytes:
        """Sign a new certificate for a machine that authenticated with the DER certificate ``replaces``.

        Raises `Refused` and `ClientError`.
        """
        found = (await self._client.get(records.MACHINES + name)).first
        if found is None or pki.read_request(request).name != name:
            raise Refused(f"{name!r} is not a cluster machine, or the signing request is for another name")
        hosts = hosts_of(records.decode(found.value, MachineRecord))
        if (announced := (await self._client.get(records.NEW_ADDRESSES + name)).first) is not None:
            hosts += msgspec.json.decode(announced.value, type=list[str])
        return pki.sign_request(self._directory, request, hosts, replaces=replaces)


def hosts_of(machine: MachineRecord) -> list[str]:
    """Return the addresses and host names for a machine's certificate."""
    return [*machine.addresses.values(), *([machine.name] if "_" not in machine.name else [])]


async def call_back(asked: JoinRequest) -> None:
    """Check that the requesting machine is reachable at its claimed address and ports. Raises `Refused`."""
    called = (_call(asked, address) for address in asked.call_backs)
    problems = [problem for problem in await asyncio.gather(*called) if problem]
    if problems:
        raise Refused(
            f"{asked.name} cannot be reached from the cluster: {'; '.join(problems)}",
            hint="pass an --address that the other machines can reach, or open these ports in the firewall",
        )


async def _call(asked: JoinRequest, address: Address) -> str:
    """Call back one port, and return the problem, or an empty string on success."""
    try:
        async with asyncio.timeout(CALL_BACK_S):
            reader, writer = await asyncio.open_connection(*address)
            try:
                said = await reader.read(len(asked.proof) + 1)
            finally:
                writer.transport.abort()
    except (OSError, TimeoutError) as error:
        return f"{address}: {'no answer' if isinstance(error, TimeoutError) else _reason(error)}"
    return "" if said == asked.proof.encode() else f"{address}: another machine answers"


def _reason(error: OSError) -> str:
    """Describe a connection error, whose cause asyncio's own message hides."""
    return "connection refused" if isinstance(error, ConnectionRefusedError) else str(error.strerror or error).lower()

"""The client side of joining a cluster.

The client trusts no server until it has seen the CA whose fingerprint is in the token, and sends the secret only to a
server with a certificate from that CA. Its private key never leaves the machine. The key is kept across attempts and
identifies the machine to the cluster, so repeating the command completes an interrupted join.
"""

import asyncio
import os
import secrets
import socket
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from plasmacloud.base import pki
from plasmacloud.base.address import Address, parse_address
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.release_levels import LEVEL
from plasmacloud.base.tls import TlsFiles
from plasmacloud.base.waiting import Polling
from plasmacloud.cluster.closing import save_roster
from plasmacloud.cluster.join.admission import (
    BUSY,
    PROTOCOL,
    JoinAnswer,
    JoinRequest,
    Refused,
)
from plasmacloud.cluster.join.token import JoinToken
from plasmacloud.cluster.links.interfaces import check_networks
from plasmacloud.common.http_api.http_client import Answer, fetch, parse_url, trusting
from plasmacloud.common.http_api.http_session import HttpFailed

_ASK_S: Final = 5.0
_JOIN_S: Final = 20.0
_BUSY_S: Final = 300.0
_RETRY_S: Final = 2.0


class JoiningMachine(NamedTuple):
    """The machine that wants to join.

    An empty ``address`` means the local address from which it reaches the cluster. ``ports`` must be reachable from the
    other machines. ``pki`` is the directory for its certificates.
    """

    name: str
    address: str
    ports: tuple[int, ...]
    pki: Path
    roles: tuple[str, ...]
    zone: str = ""
    witness: bool = False
    second_address: str = ""
    storage_address: str = ""


async def ask_to_join(token: JoinToken, newcomer: JoiningMachine) -> tuple[JoinAnswer, str]:
    """Join the cluster, install the certificates, and return the response and this machine's address.

    Raises `Refused` if the cluster rejects the join, which leaves no files behind, and `ConfigError` if the outcome is
    unknown.
    """
    was_there = (newcomer.pki / f"{newcomer.name}.key").exists()
    before = newcomer.pki / "ca.crt"
    if before.exists() and pki.fingerprint(before.read_bytes()) != token.authority:
        raise ConfigError(f"{newcomer.pki} has another cluster's certificates", hint="move them, or change --config")
    problems = []
    for place in token.ask:
        try:
            address = newcomer.address or await asyncio.to_thread(_own_address, parse_address(place))
            check_networks(address, newcomer.second_address, newcomer.storage_address)
            answer = await _ask(place, token, newcomer._replace(address=address))
        except HttpFailed as error:
            problems.append(str(error))
            continue
        except Refused:
            if not was_there:
                (newcomer.pki / f"{newcomer.name}.key").unlink(missing_ok=True)
            raise
        _install(answer, newcomer)
        return answer, address
    raise ConfigError(
        f"no machine of the cluster answers: {'; '.join(problems)}",
        hint="check the network and firewalls between the machines, then repeat the command to resume",
    )


async def _ask(place: str, token: JoinToken, newcomer: JoiningMachine) -> JoinAnswer:
    trusted = await _trust_in_token_ca(place, token)
    request = pki.request_certificate(newcomer.pki, newcomer.name)
    proof = secrets.token_hex(16)
    asked = JoinRequest(
        protocol=PROTOCOL,
        release_level=LEVEL,
        secret=token.secret.hex(),
        name=newcomer.name,
        address=newcomer.address,
        ports=newcomer.ports,
        proof=proof,
        now_s=time.time(),
        request=request.decode(),
        roles=newcomer.roles,
        zone=newcomer.zone,
        witness=newcomer.witness,
        second_address=newcomer.second_address,
        storage_address=newcomer.storage_address,
    )
    async with _answering(asked.call_backs, proof):
        async for _ in Polling(_BUSY_S, _RETRY_S):
            body = msgspec.json.encode(msgspec.structs.replace(asked, now_s=time.time()))
            answer = await fetch(
                "POST", parse_url(f"https://{place}/v1/join"), body=body, timeout_s=_JOIN_S, tls=trusted
            )
            if answer.status != 503 or answer.json().get("detail") != BUSY:
                break
    if answer.status == 200:
        return msgspec.json.decode(answer.body, type=JoinAnswer)
    raise _refusal(answer, place, token)


def _refusal(answer: Answer, place: str, token: JoinToken) -> Refused | HttpFailed:
    said = answer.json()
    detail, hint = str(said.get("detail", f"status {answer.status}")), said.get("hint")
    if answer.status >= 500 or answer.status == 404:
        return HttpFailed(f"{place}: {detail}", sent=True)
    if token.until_s < time.time():
        detail += f"; it was valid until {token.until}"
    return Refused(detail, hint=hint)


async def _trust_in_token_ca(place: str, token: JoinToken) -> ssl.SSLContext:
    """Fetch the CA bundle over unverified TLS, and return a context that trusts only the CA that the token names.

    The fingerprint covers the first certificate. Anyone on the network path could have appended others.
    """
    unknown = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    unknown.check_hostname = False
    unknown.verify_mode = ssl.CERT_NONE
    answer = await fetch("GET", parse_url(f"https://{place}/v1/authority"), timeout_s=_ASK_S, tls=unknown)
    if answer.status != 200 or pki.fingerprint(answer.body) != token.authority:
        raise Refused(
            f"{place} is not in the cluster that issued the token, or the connection is being intercepted",
            hint="create a new token on a machine of the cluster: plasma cluster token",
        )
    return trusting(pki.first_certificate(answer.body))


def _own_address(place: Address) -> str:
    """Return the local address used to connect to ``place``. Raises `HttpFailed`."""
    try:
        with socket.create_connection(place, timeout=_ASK_S) as connection:
            return str(connection.getsockname()[0])
    except OSError as error:
        raise HttpFailed(f"{place}: {(error.strerror or str(error)).lower()}", sent=False) from None


@asynccontextmanager
async def _answering(addresses: list[Address], proof: str) -> AsyncIterator[None]:
    """Answer the cluster's call-backs with ``proof`` on all ports. Raises `Refused` if a port cannot be bound."""

    def called(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(proof.encode())
        writer.close()

    async with AsyncExitStack() as stack:
        for address in addresses:
            try:
                await stack.enter_async_context(await asyncio.start_server(called, *address))
            except OSError as error:
                raise Refused(
                    f"this machine cannot listen on {address}: {os.strerror(error.errno or 0)}",
                    hint="check that --address belongs to this machine and that no server is using the port",
                ) from None
        yield


def _install(answer: JoinAnswer, newcomer: JoiningMachine) -> None:
    pki.install(newcomer.pki, "ca", answer.authority.encode())
    if answer.authority_key:
        pki.install_authority_key(newcomer.pki, answer.authority_key.encode())
    pki.install(newcomer.pki, newcomer.name, answer.certificate.encode())
    if answer.roster is not None:
        save_roster(TlsFiles.of(newcomer.pki, newcomer.name), newcomer.name, answer.roster)

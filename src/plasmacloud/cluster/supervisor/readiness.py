"""Readiness probes for roles.

A probe returns an empty string if the role is ready, and otherwise the reason. Probes never raise, and finish within
`ANSWER_S`.
"""

import asyncio
import base64
import contextlib
import functools
import ssl
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec

from plasmacloud.base.address import Address
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.cluster.supervisor.machine_state import MachineState
from plasmacloud.common.http_api.http_client import Answer, client_tls, fetch, parse_url
from plasmacloud.common.http_api.http_session import HttpFailed

ANSWER_S = 2.0
_SLOW_S = 10.0
"""How long the request to a local role may continue after its probe has failed."""

Probe = Callable[[], Awaitable[str]]


async def ask(
    method: str, url: str, tls: TlsFiles | None, body: bytes | None = None, timeout_s: float = ANSWER_S
) -> Answer:
    """Send one HTTP request to a server of this cluster. Raises `PlasmaError`."""
    context = _context(tls, tls.stamp()) if tls is not None else None
    return await fetch(method, parse_url(url), body=body, timeout_s=timeout_s, tls=context)


@functools.lru_cache(maxsize=4)
def _context(tls: TlsFiles, _stamp: object) -> ssl.SSLContext:
    """Return the context for one version of the files. Loading them costs as much as the handshake."""
    return client_tls(ca=tls.authority, cert=tls.certificate, key=tls.key)


async def ask_state(url: str, tls: TlsFiles | None) -> MachineState | None:
    """Return the state of another machine's roles, or None if it does not tell."""
    with contextlib.suppress(PlasmaError, msgspec.MsgspecError):
        if (answer := await ask("GET", f"{url}/v1/roles", tls)).status == 200:
            return msgspec.json.decode(answer.body, type=MachineState)
    return None


def _trusting(certificate: Path, tls: TlsFiles | None) -> ssl.SSLContext:
    """Return a context that accepts this certificate, whatever its CA and names. Raises `ConfigError`."""
    context = client_tls(ca=certificate, cert=tls.certificate if tls else None, key=tls.key if tls else None)
    context.check_hostname = False
    context.verify_flags = ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def answers(url: str, tls: TlsFiles | None, certificate: Path | None = None) -> Probe:
    """Return a probe that expects status 200 from a URL, and otherwise reports the body's first line.

    ``certificate`` is what the server presents, if the operator has configured another than the machine's.
    """

    async def test() -> str:
        try:
            if certificate is None:
                answer = await ask("GET", url, tls, timeout_s=_SLOW_S)
            else:
                answer = await fetch("GET", parse_url(url), timeout_s=_SLOW_S, tls=_trusting(certificate, tls))
        except PlasmaError as error:
            return str(error)
        said = answer.body.decode(errors="replace").strip().partition("\n")[0]
        return "" if answer.status == 200 else said or f"status {answer.status}"

    request: asyncio.Task[str] | None = None

    async def probe() -> str:
        """Wait for the request in progress, because abandoned handshakes would keep a busy role busy."""
        nonlocal request
        if request is None or request.done():
            request = asyncio.create_task(test())
        done, _ = await asyncio.wait([request], timeout=ANSWER_S)
        return done.pop().result() if done else f"{parse_url(url).netloc} did not answer within {ANSWER_S:g} s"

    return probe


def listens(address: Address) -> Probe:
    """Return a probe that opens a TCP connection, for servers without a health endpoint."""

    async def test() -> str:
        try:
            async with asyncio.timeout(ANSWER_S):
                _, writer = await asyncio.open_connection(*address)
        except (OSError, TimeoutError):
            return f"nothing listens on {address} yet"
        writer.close()
        return ""

    return test


def registered(keys: Sequence[str], store: Callable[[], Sequence[str]], tls: TlsFiles | None, what: str) -> Probe:
    """Return a probe for a server that registers itself in the store.

    The records at ``keys`` must all exist and name the same ``incarnation``. ``store`` returns the current URLs of the
    store's members.
    """

    async def check(member: str) -> str:
        records = [await _read(member, tls, key=key) for key in keys]
        incarnations = {each[0].get("incarnation", "") if each else "" for each in records}
        return "" if len(incarnations) == 1 and "" not in incarnations else f"{what} is not registered yet"

    return lambda: _on_any_member(store(), check)


def stands_by(prefix: str, address: str, store: Callable[[], Sequence[str]], tls: TlsFiles | None) -> Probe:
    """Return a probe for a storage server that has registered below ``prefix`` as a standby at ``address``."""

    async def check(member: str) -> str:
        servers = await _read(member, tls, key=prefix, range_end=prefix[:-1] + chr(ord(prefix[-1]) + 1))
        is_standby = any(each.get("address") == address and each.get("stands_in_for") for each in servers)
        return "" if is_standby else "the storage server neither serves the shared directory nor stands by yet"

    return lambda: _on_any_member(store(), check)


def either(first: Probe, second: Probe) -> Probe:
    """Return a probe that passes if one of two does, and otherwise reports the problem of the second."""

    async def test() -> str:
        return await first() and await second()

    return test


async def _on_any_member(members: Sequence[str], check: Callable[[str], Awaitable[str]]) -> str:
    """Return the result of a check on the first store member that answers."""
    problem = "no store endpoint is known"
    for member in members:
        try:
            return await check(member)
        except HttpFailed as error:
            problem = str(error)
        except PlasmaError as error:
            return str(error)
    return problem


async def _read(member: str, tls: TlsFiles | None, **bounds: str) -> list[dict[str, Any]]:
    """Return the intact JSON records at a ``key``, or from there to ``range_end``. Raises `PlasmaError`."""
    question = msgspec.json.encode({name: base64.b64encode(key.encode()).decode() for name, key in bounds.items()})
    answer = await ask("POST", f"{member}/v3/kv/range", tls, question)
    if answer.status != 200:
        raise HttpFailed(f"{member}: status {answer.status}", sent=True)
    records: list[dict[str, Any]] = []
    for kv in answer.json().get("kvs") or ():
        with contextlib.suppress(msgspec.DecodeError):  # A damaged record registers nobody.
            records.append(msgspec.json.decode(base64.b64decode(kv["value"]), type=dict[str, Any]))
    return records

"""Whether a role serves: tests from outside, each of which answers with nothing, or with what is missing.

None of them raises, and all end within `ANSWER_S`.
"""

import asyncio
import base64
from collections.abc import Awaitable, Callable, Sequence

import msgspec

from plasmacloud.base.address import Address
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.common.http_api.http_client import Answer, HttpFailed, client_tls, fetch, parse_url

ANSWER_S = 2.0

Test = Callable[[], Awaitable[str]]


async def ask(method: str, url: str, tls: TlsFiles | None, body: bytes | None = None) -> Answer:
    """One request to a server of this cluster. Raises `PlasmaError`."""
    context = client_tls(ca=tls.authority, cert=tls.certificate, key=tls.key) if tls is not None else None
    return await fetch(method, parse_url(url), body=body, timeout_s=ANSWER_S, tls=context)


def answers(url: str, tls: TlsFiles | None) -> Test:
    """A page that says 200 when its server is ready, and else why not."""

    async def test() -> str:
        try:
            answer = await ask("GET", url, tls)
        except PlasmaError as error:
            return str(error)
        said = answer.body.decode(errors="replace").strip().partition("\n")[0]
        return "" if answer.status == 200 else said or f"status {answer.status}"

    return test


def listens(address: Address) -> Test:
    """A server whose protocol has no such page."""

    async def test() -> str:
        try:
            async with asyncio.timeout(ANSWER_S):
                _, writer = await asyncio.open_connection(*address)
        except (OSError, TimeoutError):
            return f"nothing listens on {address} yet"
        writer.close()
        return ""

    return test


def registered(keys: Sequence[str], store: Callable[[], Sequence[str]], tls: TlsFiles | None, what: str) -> Test:
    """A server that says in the store that it is there. ``keys``: of its records, which all name its ``incarnation``.
    ``store``: URLs of its members, as they are now."""

    async def test() -> str:
        problem = "no store is known"
        for member in store():
            try:
                lives = {await _incarnation(member, key, tls) for key in keys}
                return "" if len(lives) == 1 and "" not in lives else f"{what} is not registered yet"
            except HttpFailed as error:
                problem = str(error)
            except PlasmaError as error:
                return str(error)
        return problem

    return test


async def _incarnation(member: str, key: str, tls: TlsFiles | None) -> str:
    """In a record; empty: it is not there. Raises `PlasmaError`."""
    question = msgspec.json.encode({"key": base64.b64encode(key.encode()).decode()})
    answer = await ask("POST", f"{member}/v3/kv/range", tls, question)
    if answer.status != 200:
        raise HttpFailed(f"{member}: status {answer.status}", sent=True)
    found = answer.json().get("kvs")
    return str(msgspec.json.decode(base64.b64decode(found[0]["value"])).get("incarnation", "")) if found else ""

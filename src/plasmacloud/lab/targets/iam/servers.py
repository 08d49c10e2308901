"""The client side of the identity servers: failover between servers, and logins that renew their tokens."""

import asyncio
from collections.abc import Mapping, Set
from typing import Any, Final

import msgspec

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, AttemptOutcome
from plasmacloud.lab.engine.http_connection import Answer, HttpLink

PROBLEM: Final = "urn:plasma:problem:"
STORE_AWAY: Final = "store-unavailable"
UNAUTHENTICATED: Final = 401


class ProblemDocument(msgspec.Struct):
    """The fields of an RFC 9457 problem document that clients use."""

    type: str = ""
    detail: str = ""
    outcome: str = ""

    @property
    def kind(self) -> str:
        return self.type.removeprefix(PROBLEM)


def read_refusal(answer: Answer) -> ProblemDocument:
    """Parse the problem document of an error response."""
    return decode_or_none(answer.body, ProblemDocument) or ProblemDocument(detail=f"status {answer.status}")


class IdentityServers:
    """One client's connections to the identity servers. It tries the last server used first, then the others.

    Like `plasma`, it moves to another server only if the request was certainly not executed.

    ``listening`` holds the names of the servers that are listening. It is needed because the relay into the lab's
    network accepts connections for any port, where a kernel would refuse them.
    """

    def __init__(self, ports: Mapping[str, int], listening: Set[str]) -> None:
        self._links = {name: HttpLink("127.0.0.1", port) for name, port in ports.items()}
        self._listening = listening
        self.asked = next(iter(ports))
        """The name of the server that was tried last."""

    async def ask(self, method: str, path: str, body: object = None, *, token: str = "", timeout: float) -> Answer:
        """Send a request and return the successful response. Raises `AttemptFailed`."""
        problem: AttemptFailed | None = None
        first = [*self._links].index(self.asked)
        for name in [*self._links][first:] + [*self._links][:first]:
            self.asked = name
            try:
                return await self._ask(name, method, path, body, token, timeout)
            except AttemptFailed as failed:
                problem = failed
                if failed.known is AttemptOutcome.UNKNOWN or isinstance(failed, Refused):
                    raise
        assert problem is not None, "at least one server is configured"
        raise problem

    async def _ask(self, name: str, method: str, path: str, body: object, token: str, timeout: float) -> Answer:
        headers = {"accept": "application/json"}
        if token:
            headers["authorization"] = f"Bearer {token}"
        payload = b""
        if body is not None:
            headers["content-type"] = "application/json"
            payload = msgspec.json.encode(body)
        if name not in self._listening:
            raise AttemptFailed(f"{name}: connection refused", AttemptOutcome.NOT_EXECUTED, answered=False)
        answer = await self._links[name].send(method, path, headers, payload, timeout=timeout)
        if answer.status < 400:
            return answer
        said = read_refusal(answer)
        words = f"{name}: {said.kind}: {said.detail}"
        if said.kind == STORE_AWAY:
            raise AttemptFailed(words, AttemptOutcome.NOT_EXECUTED, answered=True)
        if said.outcome == "not-executed":
            raise Refused(words, answer.status)
        raise AttemptFailed(words, AttemptOutcome.UNKNOWN, answered=True)

    def close(self) -> None:
        for link in self._links.values():
            link.drop()


class Refused(AttemptFailed):
    """A server rejected the request, and the other servers would too."""

    def __init__(self, words: str, status: int) -> None:
        super().__init__(words, AttemptOutcome.NOT_EXECUTED, answered=True)
        self.status = status


class Login:
    """A user's login session, which several clients may share. ``token`` is the newest access token."""

    def __init__(self, servers: IdentityServers, name: str, password: str) -> None:
        self._servers = servers
        self._request = {"grant_type": "password", "username": name, "password": password}
        self._renewing = asyncio.Lock()
        self.token = ""

    async def renew(self, refused: str = "", *, timeout: float) -> None:
        """Get new tokens, unless the ``refused`` token has already been replaced. Raises `AttemptFailed`."""
        async with self._renewing:
            if self.token != refused:
                return
            answer = await self._servers.ask("POST", "/v1/token", self._request, timeout=timeout)
            tokens: dict[str, Any] = answer.json()
            self._request = {"grant_type": "refresh_token", "refresh_token": tokens["refresh_token"]}
            self.token = tokens["access_token"]

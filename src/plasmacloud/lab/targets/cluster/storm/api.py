"""The storm's client for the HTTP APIs of a deployment. It uses each machine's own certificate, as root does there."""

import asyncio
import base64
import ssl
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import aiohttp
import msgspec

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.tls import ClientTls
from plasmacloud.common.http_api.http_session import Attempt, HttpFailed, open_session
from plasmacloud.lab.targets.cluster.storm.deployment import Deployment

_READ_S: Final = 30.0


class Unavailable(PlasmaError):
    """No machine has answered a read."""


class Response(NamedTuple):
    """An HTTP response. The status is 0 if none has arrived."""

    status: int
    body: bytes

    @property
    def json(self) -> Any:
        return msgspec.json.decode(self.body)

    @property
    def is_complete(self) -> bool:
        return self.status in (200, 201, 204)

    @property
    def is_refusal(self) -> bool:
        """Whether the server promises that the request has changed nothing."""
        return 400 <= self.status < 500 and b'"outcome":"unknown"' not in self.body

    def __str__(self) -> str:
        if self.is_complete or self.body.startswith(b"["):
            return str(self.status)
        try:
            return f"{self.status} {self.json.get('detail') or self.json['status']['reason']}"
        except (msgspec.DecodeError, KeyError, TypeError):
            return f"{self.status} {self.body[:200].decode(errors='replace')}"


def _session_for_reads() -> aiohttp.ClientSession:
    return open_session(aiohttp.TCPConnector(keepalive_timeout=4))


class Api:
    """Sends each change once, over a new connection, so a failure to connect proves that it was not executed."""

    def __init__(self, deployment: Deployment) -> None:
        self._deployment = deployment
        self._changes = open_session(aiohttp.TCPConnector(force_close=True))
        self._reads = _session_for_reads()
        self._tls: dict[str, ClientTls] = {}

    async def close(self) -> None:
        await self._changes.close()
        await self._reads.close()

    async def disconnect(self) -> None:
        """Close the connections that reads keep open. No read may be in progress."""
        await self._reads.close()
        self._reads = _session_for_reads()

    def tls(self, machine: str) -> ssl.SSLContext:
        """Return the context for a forwarded port, whose address is not in the machine's certificate."""
        if machine not in self._tls:
            files = self._deployment.server(machine).plan.tls
            self._tls[machine] = ClientTls(files, protocols=("http/1.1",), check_server_name=False)
        return self._tls[machine].context

    def url(self, machine: str, role: str) -> str:
        return f"https://127.0.0.1:{self._deployment.ports[machine][role]}"

    async def send(
        self,
        method: str,
        path: str,
        body: object = None,
        *,
        role: str = "api",
        timeout_s: float = _READ_S,
        to: str = "",
        headers: Mapping[str, str] | None = None,
    ) -> Response:
        """Send a request to the machine ``to``, or else to the first one with the role that accepts a connection."""
        data = body if body is None or isinstance(body, bytes) else msgspec.json.encode(body)
        content_type = "application/octet-stream" if data is body else "application/json"
        headers = headers or ({"content-type": content_type} if data else {})
        session = self._reads if method == "GET" or role == "store" else self._changes
        for machine in [to] if to else self._deployment.with_role(role):
            attempt = Attempt(self.url(machine, role).partition("://")[2])
            try:
                async with (
                    asyncio.timeout(timeout_s),
                    attempt.send(session, method, path, headers, data, self.tls(machine)) as it,
                ):
                    return Response(it.status, await it.read())
            except (HttpFailed, ConfigError, OSError) as error:
                if isinstance(error, TimeoutError) or (attempt.sent and method != "GET"):
                    return Response(0, f"{machine} did not answer: {type(error).__name__}".encode())
        return Response(0, f"no {role} server accepts connections".encode())

    async def get(self, path: str, *, role: str = "api", to: str = "") -> Any:
        """Return a JSON document. Raises `Unavailable`."""
        response = await self.send("GET", path, role=role, to=to)
        if not response.is_complete:
            raise Unavailable(f"GET {path}: {response}")
        return response.json

    async def keys(self, prefix: str) -> dict[str, bytes]:
        """Return the store's values below a prefix that ends with a slash, by the rest of their keys."""
        return {
            base64.b64decode(pair["key"]).decode().removeprefix(prefix): base64.b64decode(pair.get("value", ""))
            for pair in await self._range(prefix, prefix[:-1] + "0")
        }

    async def versions(self, kind: str, name: str) -> list[Any]:
        """Return every version that a VM record has had, oldest first. Raises `Unavailable` if one is compacted."""
        versions, revision = [], 0
        while pairs := await self._range(f"/plasmacloud/vmc/v1/{kind}/{name}", revision=revision):
            versions.append(msgspec.json.decode(base64.b64decode(pairs[0]["value"])))
            revision = int(pairs[0]["mod_revision"]) - 1
        return versions[::-1]

    async def put(self, values: Mapping[str, bytes]) -> None:
        """Write keys to the store in one transaction. Raises `Unavailable`."""
        puts = [{"request_put": {"key": key.encode(), "value": value}} for key, value in values.items()]
        response = await self.send("POST", "/v3/kv/txn", msgspec.to_builtins({"success": puts}), role="store")
        if not response.is_complete:
            raise Unavailable(f"cannot write to the store: {response}")

    async def store_status(self, machine: str = "") -> Any:
        """Return the status of a machine's store member, or of any member. Raises `Unavailable`."""
        response = await self.send("POST", "/v3/maintenance/status", {}, role="store", to=machine)
        if not response.is_complete:
            raise Unavailable(f"cannot read the store's status: {response}")
        return response.json

    async def is_compacted(self, revision: int) -> bool:
        """Return whether the store has discarded a revision. Raises `Unavailable`."""
        try:
            await self._range("/", revision=revision)
        except Unavailable as error:
            if "compacted" not in str(error):
                raise
            return True
        return False

    async def _range(self, key: str, end: str = "", revision: int = 0) -> list[Any]:
        limits = {name: base64.b64encode(text.encode()).decode() for name, text in (("key", key), ("range_end", end))}
        response = await self.send("POST", "/v3/kv/range", {**limits, "revision": revision}, role="store")
        if not response.is_complete:
            raise Unavailable(f"cannot read the store: {response}")
        return list(response.json.get("kvs", ()))

    async def records(self, kind: str) -> dict[str, Any]:
        """Return the VM records of one kind by name. Raises `Unavailable`."""
        values = await self.keys(f"/plasmacloud/vmc/v1/{kind}/")
        return {name: msgspec.json.decode(value) for name, value in values.items()}

"""The transports that send a request to a node: HTTP, a command line, SQL or Redis. Requests are never retried."""

import asyncio
import contextlib
import os
import signal
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from plasmacloud.lab.engine.etcd_connection import AttemptFailed, AttemptOutcome
from plasmacloud.lab.engine.http_connection import HttpLink
from plasmacloud.lab.engine.target import NodeSpec
from plasmacloud.lab.targets.service.definition import NodeRequest, words
from plasmacloud.lab.targets.service.placeholders import fill, fill_all, quoted
from plasmacloud.lab.targets.service.redis_link import RedisLink
from plasmacloud.lab.targets.service.replies import Reply
from plasmacloud.lab.targets.service.sql_link import SqlLink

_OUTPUT_BYTES: Final = 1 << 16


class Transport(ABC):
    """Sends one configured request to one node."""

    def __init__(self, request: NodeRequest, node: NodeSpec) -> None:
        self.request = request
        self.node = node

    @abstractmethod
    async def ask(self, values: Mapping[str, str], timeout: float) -> Reply:
        """Send the request with ``values`` as its placeholders. Raises `AttemptFailed` if no reply arrives in time."""

    async def close(self) -> None:  # noqa: B027 - not every transport has a connection
        """Close the connection, if there is one."""


class HttpTransport(Transport):
    """Sends an HTTP request. A path such as ``:{peer_port}/health`` selects a port other than the client port."""

    def __init__(self, request: NodeRequest, node: NodeSpec) -> None:
        super().__init__(request, node)
        self._link: HttpLink | None = None

    async def ask(self, values: Mapping[str, str], timeout: float) -> Reply:
        method, _, place = fill(self.request.http, values).partition(" ")
        port, slash, path = place.strip().partition("/")
        if self._link is None:
            self._link = HttpLink(self.node.client.host, int(port.removeprefix(":") or self.node.client.port))
        headers = {name: fill(value, values) for name, value in self.request.headers.items()}
        body = fill(self.request.body, values).encode()
        answer = await self._link.send(method, slash + path, headers, body, timeout=timeout)
        redirected = 300 <= answer.status < 400  # a redirect means this node did not execute it
        return Reply(answer.status, answer.body.decode(errors="replace"), refused=redirected)

    async def close(self) -> None:
        if self._link is not None:
            self._link.drop()


class CommandTransport(Transport):
    """Runs a command in the target file's folder. Its exit status and output are the reply.

    ``started`` is called with each PID. ``inside`` is a command prefix that runs the command on a node's host.
    """

    def __init__(
        self, request: NodeRequest, node: NodeSpec, started: Callable[[int], None], inside: Sequence[str] = ()
    ) -> None:
        super().__init__(request, node)
        self._started = started
        self._inside = inside

    async def ask(self, values: Mapping[str, str], timeout: float) -> Reply:
        meant = quoted(values) if self.request.shell else values
        argv = fill_all(words(self.request.command, shell=self.request.shell), meant)
        pipe, null = asyncio.subprocess.PIPE, asyncio.subprocess.DEVNULL
        try:
            child = await asyncio.create_subprocess_exec(
                *self._inside,
                *argv,
                stdin=null,
                stdout=pipe,
                stderr=asyncio.subprocess.STDOUT,
                cwd=values["here"],
                start_new_session=True,
            )
        except OSError as error:
            raise AttemptFailed(
                f"cannot run {argv[0]}: {error.strerror}", AttemptOutcome.NOT_EXECUTED, answered=False
            ) from None
        self._started(child.pid)
        assert child.stdout is not None
        try:
            async with asyncio.timeout(timeout):
                output = await _read_limited(child.stdout)
                status = await child.wait()
        except TimeoutError:
            raise AttemptFailed(
                f"{argv[0]}: did not finish within {timeout:g} s", AttemptOutcome.UNKNOWN, answered=False
            ) from None
        finally:
            if child.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(child.pid, signal.SIGKILL)  # including its children
                await child.wait()
        return Reply(status, output.decode(errors="replace"))


async def _read_limited(stream: asyncio.StreamReader) -> bytes:
    """Read the stream to its end and return at most the first `_OUTPUT_BYTES`."""
    kept = b""
    while data := await stream.read(_OUTPUT_BYTES):
        kept += data[: _OUTPUT_BYTES - len(kept)]
    return kept


class RedisTransport(Transport):
    """Sends Redis commands in order and returns the last reply. An error reply to the first command is a refusal.

    A first word such as ``:{peer_port}`` selects another port.
    """

    def __init__(self, request: NodeRequest, node: NodeSpec) -> None:
        super().__init__(request, node)
        self._link: RedisLink | None = None

    async def ask(self, values: Mapping[str, str], timeout: float) -> Reply:
        given = self.request.redis
        commands = [fill_all(words(line), values) for line in ([given] if isinstance(given, str) else given)]
        port = int(commands[0].pop(0)[1:]) if commands[0][0].startswith(":") else self.node.client.port
        if self._link is None:
            self._link = RedisLink(self.node.client.host, port)
        error, text, answered = await self._link.run(commands, timeout=timeout)
        return Reply(int(error), text, refused=error and answered == 1)

    async def close(self) -> None:
        if self._link is not None:
            self._link.drop()


class SqlTransport(Transport):
    """Runs one SQL statement in autocommit mode."""

    def __init__(self, request: NodeRequest, node: NodeSpec, link: SqlLink) -> None:
        super().__init__(request, node)
        self._link = link

    async def ask(self, values: Mapping[str, str], timeout: float) -> Reply:
        return await self._link.run(fill(self.request.sql, values), timeout=timeout)

    async def close(self) -> None:
        self._link.drop()

"""A JSON-RPC 1.0 client for OVSDB (RFC 7047) and the control sockets of OVN's daemons.

Every call has its own deadline and there is no back-off, because failover time depends on how quickly a dead server is
abandoned.
"""

import asyncio
import codecs
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from plasmacloud.base.address import Address
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.prismnet.connection import Connection

_MAX_CHARS: Final = 1 << 28
_DECODER: Final = json.JSONDecoder()


class OvnError(PlasmaError):
    """An OVN program returned an error or did not answer."""


class PreconditionFailed(OvnError):
    """A transaction's precondition failed. Nothing was written."""


class JsonRpc:
    """A connection that is opened on demand and carries one call at a time."""

    def __init__(self, where: Path | Address, tls: TlsFiles | None = None) -> None:
        self.where = where
        self._tls = tls
        self._connection: Connection | None = None
        self._turn = asyncio.Lock()
        self._utf8 = codecs.getincrementaldecoder("utf-8")(errors="replace")
        self._text = ""

    async def call(self, method: str, *params: object, timeout: float = 1.0) -> Any:
        """Call a method and return its result. Raises `OvnError`."""
        try:
            async with asyncio.timeout(timeout), self._turn:
                connection = await self._connect()
                try:
                    answer = await self._exchange(connection, {"id": 0, "method": method, "params": params})
                except BaseException:
                    self.close()  # a late reply must not be mistaken for the next call's
                    raise
        except OSError as error:
            raise OvnError(f"{self.where}: {error.strerror or str(error) or 'no answer'}") from error
        if answer.get("error"):
            raise OvnError(f"{self.where}: {method}: {answer['error']}")
        return answer.get("result")

    async def transact(self, database: str, *operations: Mapping[str, Any], timeout: float = 1.0) -> list[Any]:
        """Run an atomic OVSDB transaction, and return the rows of each operation. Raises `OvnError`."""
        results = await self.call("transact", database, *operations, timeout=timeout)
        for result in results:
            if result and "error" in result:
                kind = PreconditionFailed if result["error"] == "timed out" else OvnError  # from a "wait" operation
                raise kind(f"{database}: {result['error']}: {result.get('details', '')}")
        return [result.get("rows", []) for result in results]

    def close(self) -> None:
        """Close the connection. The next call reconnects."""
        if self._connection is not None:
            self._connection.close()
        self._connection, self._text = None, ""
        self._utf8.reset()

    async def _connect(self) -> Connection:
        if (connection := self._connection) is None or not connection.is_open:
            self.close()
            context = None if self._tls is None else ClientTls(self._tls, check_server_name=False).context
            connection = self._connection = await Connection.open(self.where, context)
        await connection.ready()
        return connection

    async def _exchange(self, connection: Connection, request: object) -> Any:
        connection.write(json.dumps(request).encode())
        while "method" in (message := await self._receive(connection)):
            if message["method"] == "echo":
                connection.write(json.dumps({"id": message["id"], "result": message["params"], "error": None}).encode())
        return message

    async def _receive(self, connection: Connection) -> Any:
        """Read one message. Messages have no delimiter, so one is complete when it parses."""
        while True:
            if self._text.endswith("}"):
                try:
                    message, end = _DECODER.raw_decode(self._text)
                except ValueError:
                    pass
                else:
                    self._text = self._text[end:]
                    return message
            if len(self._text) > _MAX_CHARS:
                raise ConnectionError("the answer is too large")
            self._text += self._utf8.decode(await connection.read())


def select(table: str, *columns: str, **equal: object) -> dict[str, Any]:
    """Build an OVSDB select of ``columns`` (default: all) from the rows that match ``equal``."""
    where = [[column, "==", value] for column, value in equal.items()]
    return {"op": "select", "table": table, "where": where} | ({"columns": columns} if columns else {})


def as_map(value: Any) -> dict[str, str]:
    return dict(value[1])

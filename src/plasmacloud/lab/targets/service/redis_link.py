"""A RESP2 connection to Redis or Valkey that reports whether a failed command may have been executed."""

import asyncio
from collections.abc import Sequence

from plasmacloud.lab.engine.etcd_connection import AttemptFailed, AttemptOutcome


class _NotRedis(Exception):
    """The reply is not valid RESP."""


class RedisLink:
    """Sends commands to one server sequentially. Every failure raises `AttemptFailed`."""

    def __init__(self, host: str, port: int) -> None:
        self._host = host
        self._port = port
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def run(self, commands: Sequence[Sequence[str]], *, timeout: float) -> tuple[bool, str | None, int]:
        """Run commands until the first error. Returns whether one failed, the last reply, and the number of replies.

        An array reply becomes one line per element, and nil becomes None.
        """
        known, done = AttemptOutcome.NOT_EXECUTED, False
        error, text, answers = False, None, 0
        try:
            async with asyncio.timeout(timeout):
                reader, writer = await self._connected()
                for command in commands:
                    known = AttemptOutcome.UNKNOWN
                    writer.write(_encoded(command))
                    error, text = await _answer(reader)
                    answers += 1
                    if error:
                        break
            done = True
        except TimeoutError:
            raise AttemptFailed(f"no response within {timeout:g} s", known, answered=False) from None
        except (OSError, EOFError, ValueError, _NotRedis) as problem:
            raise AttemptFailed(str(problem) or type(problem).__name__, known, answered=False) from problem
        finally:
            if not done:
                self.drop()
        return error, text, answers

    async def _connected(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        if self._streams is not None and (self._streams[0].at_eof() or self._streams[1].is_closing()):
            self.drop()
        if self._streams is None:
            self._streams = await asyncio.open_connection(self._host, self._port)
        return self._streams

    def drop(self) -> None:
        """Close the connection; the next command opens another."""
        if self._streams is not None:
            self._streams[1].transport.abort()
        self._streams = None


def _encoded(command: Sequence[str]) -> bytes:
    parts = [word.encode() for word in command]
    return b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%s\r\n" % (len(part), part) for part in parts)


async def _answer(reader: asyncio.StreamReader) -> tuple[bool, str | None]:
    line = await reader.readuntil(b"\r\n")
    kind, rest = line[:1], line[1:-2].decode(errors="replace")
    match kind:
        case b"+" | b":":
            return False, rest
        case b"-":
            return True, rest
        case b"$" if int(rest) < 0:
            return False, None
        case b"$":
            return False, (await reader.readexactly(int(rest) + 2))[:-2].decode(errors="replace")
        case b"*":
            parts = [await _answer(reader) for _ in range(int(rest))]
            return False, "\n".join(text or "" for _, text in parts)
        case _:
            raise _NotRedis(f"not a Redis reply: {line[:40]!r}")

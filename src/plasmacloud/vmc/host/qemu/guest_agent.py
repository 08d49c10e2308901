"""A client of the QEMU guest agent (https://www.qemu.org/docs/master/interop/qemu-ga-ref.html).

The agent runs inside the guest, so every call has a deadline and every answer is limited in size and validated.
"""

import asyncio
import contextlib
import ipaddress
import re
import secrets
from typing import Any, Final, TypeVar

import msgspec

from plasmacloud.base.errors import PlasmaError

ANSWER_S: Final = 3.0
_MAX_ANSWER_BYTES: Final = 1 << 20
_MAX_ADDRESSES: Final = 16
_CONTAINER_BRIDGE: Final = re.compile(r"(docker|podman|cni|virbr|lxcbr|lxdbr|incusbr)\d+|br-[0-9a-f]{12}")
_DELIMITER: Final = b"\xff"

T = TypeVar("T")


class GuestAgentError(PlasmaError):
    """The guest agent did not answer properly."""


class GuestAgentRefused(GuestAgentError):
    """The guest agent answered with an error."""


class _Answer(msgspec.Struct, frozen=True):
    value: Any = msgspec.field(default=None, name="return")
    error: dict[str, Any] | None = None


class _Address(msgspec.Struct, frozen=True, rename="kebab"):
    ip_address: str


class _Interface(msgspec.Struct, frozen=True, rename="kebab"):
    name: str = ""
    ip_addresses: list[_Address] = []


class _Process(msgspec.Struct, frozen=True):
    pid: int


class ScriptStatus(msgspec.Struct, frozen=True, rename="kebab"):
    """The state of a script in the guest. One that a signal has ended has no exit code."""

    exited: bool
    exitcode: int | None = None
    err_data: bytes = b""


async def call(
    path: str, command: str, kind: type[T], arguments: dict[str, object] | None = None, *, within_s: float = ANSWER_S
) -> T:
    """Run a command through the socket at ``path``, and return its result. Raises `GuestAgentError`."""
    try:
        async with asyncio.timeout(within_s):
            reader, writer = await asyncio.open_unix_connection(path, limit=_MAX_ANSWER_BYTES)
            with contextlib.closing(writer):
                await _synchronize(reader, writer)
                writer.write(msgspec.json.encode({"execute": command, "arguments": arguments or {}}) + b"\n")
                answer = msgspec.json.decode(await reader.readuntil(b"\n"), type=_Answer)
        if answer.error is not None:
            raise GuestAgentRefused(f"the guest agent refused {command}: {str(answer.error.get('desc'))[:200]!r}")
        return msgspec.convert(answer.value, kind)
    except (OSError, EOFError, asyncio.LimitOverrunError, msgspec.MsgspecError, UnicodeError, RecursionError) as error:
        raise GuestAgentError(f"the guest agent did not answer {command}") from error


async def _synchronize(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Skip what earlier calls have left in the channel, which has no notion of connections."""
    token = secrets.randbits(31)
    request = {"execute": "guest-sync-delimited", "arguments": {"id": token}}
    writer.write(_DELIMITER + msgspec.json.encode(request) + b"\n")
    while True:
        await reader.readuntil(_DELIMITER)
        if msgspec.json.decode(await reader.readuntil(b"\n"), type=_Answer).value == token:
            return


async def addresses(path: str) -> tuple[str, ...]:
    """Return the guest's IP addresses, except loopback, link-local and container ones. Raises `GuestAgentError`."""
    found: dict[str, None] = {}
    for interface in await call(path, "guest-network-get-interfaces", list[_Interface]):
        for each in () if _CONTAINER_BRIDGE.fullmatch(interface.name) else interface.ip_addresses:
            with contextlib.suppress(ValueError):
                address = ipaddress.ip_address(each.ip_address.partition("%")[0])
                if not (address.is_loopback or address.is_link_local):
                    found[str(address)] = None
    return tuple(found)[:_MAX_ADDRESSES]


async def start_script(path: str, script: str) -> int:
    """Start a shell script as root, and return its PID. The guest's log omits the script. Raises `GuestAgentError`."""
    arguments = {"path": "/bin/sh", "input-data": script.encode(), "capture-output": True}
    return (await call(path, "guest-exec", _Process, arguments)).pid

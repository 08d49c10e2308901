"""How a command's API requests are delivered: by `api_connection` to a server, or by `direct` within this process."""

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Mapping
from typing import Any, Final, TypeVar

import msgspec

from plasmacloud.base.errors import ExitCode
from plasmacloud.vmc.service.vms import VmError

T = TypeVar("T")
Query = Mapping[str, object]

ANSWER_S: Final = 120.0
"""How long a server that keeps answering health checks may take for an ordinary request."""
COPY_S: Final = 24 * 3600.0
"""The same for a request that copies a disk."""
_EXIT_CODES: Final = {"not-found": ExitCode.FAILED, "invalid-request": ExitCode.USAGE}


class ApiRefused(VmError):
    """The API has refused a request, and nothing has changed. ``kind`` is the last part of the problem's type.

    ``field`` and ``rule`` are set if one value is invalid, as in `plasmacloud.base.validation.InvalidValue`.
    """

    def __init__(self, message: str, kind: str, hint: str | None, field: str = "", rule: str = "") -> None:
        super().__init__(message, hint=hint)
        self.kind, self.field, self.rule = kind, field, rule
        self.exit_code = _EXIT_CODES.get(kind, ExitCode.NOT_EXECUTED)


class Transport(ABC):
    """Delivers requests, and decodes their responses as ``kind``. Methods raise `PlasmaError`."""

    async def get(self, path: str, kind: type[T], query: Query | None = None) -> T:
        return await self.call("GET", path, kind, query=query)

    @abstractmethod
    async def call(
        self, method: str, path: str, kind: type[T], body: object = None, *, query: Query | None = None, **options: Any
    ) -> T:
        """Send a request. Each transport ignores the ``options`` of the other."""

    @abstractmethod
    async def upload(self, path: str, kind: type[T], data: AsyncIterator[bytes], size_bytes: int, query: Query) -> T:
        """Send a stream with PUT. ``size_bytes`` is 0 if it is unknown."""

    def settings_body(self, settings: msgspec.Struct) -> object:
        """Return a VM's settings as the body of a request."""
        return settings

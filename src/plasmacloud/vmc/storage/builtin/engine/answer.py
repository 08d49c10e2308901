"""The reply and error types of a primary's own requests to a secondary. Their bases cannot be compiled."""

import concurrent.futures
import errno
from typing import Final, TypeVar

import msgspec

ANSWER_S: Final = 600.0
"""The deadline of a request that no guest waits for, such as hashing a region."""

T = TypeVar("T")


class NoSuchExport(ConnectionError):
    """The secondary has not opened its export yet, or has closed it."""


class Answer(concurrent.futures.Future[bytes]):
    """The future reply to a request that the primary makes itself, not for a guest. It fails if the link breaks."""

    read_bytes = 0
    """The length of the data that follows the reply to a read."""

    def get(self) -> bytes:
        """Wait for the reply. Raises ``OSError``."""
        return self.result(ANSWER_S)

    def decode(self, kind: type[T], within_s: float = ANSWER_S) -> T:
        """Wait for the reply to a control message or a query. Raises ``OSError``, also if the reply is nil."""
        try:
            return msgspec.msgpack.decode(self.result(within_s), type=kind)
        except msgspec.MsgspecError as error:
            raise OSError(errno.EIO, "a secondary replica cannot read its file") from error

"""HTTP/2 receive windows (RFC 9113 section 5.2), with batched window updates."""

from plasmacloud.rpc.h2.errors import ConnectionFault, ErrorCode, StreamFault


class ReceiveWindow:
    """A receive window of ``size_bytes``. Stream 0 is the connection.

    ``received`` charges bytes to the window, and ``release`` marks those that no longer occupy memory. ``take_update``
    returns credit once half a window has been released. This keeps updates rare, and the sender never stalls on a
    reader that keeps up, because less than half the window is ever released but unannounced.
    """

    __slots__ = ("_limit_bytes", "_outstanding", "_released", "_size_bytes", "_stream_id")

    def __init__(self, stream_id: int, size_bytes: int, *, overrun_bytes: int = 0) -> None:
        """``overrun_bytes`` is the window size that a peer may assume before it has seen our SETTINGS."""
        self._stream_id = stream_id
        self._size_bytes = size_bytes
        self._limit_bytes = max(size_bytes, overrun_bytes)
        self._outstanding = 0  # received and not yet credited back
        self._released = 0

    def received(self, size: int) -> None:
        """Charge ``size`` bytes, and raise a flow control fault on overrun (RFC 9113 section 6.9.1)."""
        self._outstanding += size
        if self._outstanding > self._limit_bytes:
            message = f"stream {self._stream_id}: {self._outstanding} bytes sent into a window of {self._size_bytes}"
            if self._stream_id:
                raise StreamFault(self._stream_id, ErrorCode.FLOW_CONTROL_ERROR, message)
            raise ConnectionFault(ErrorCode.FLOW_CONTROL_ERROR, message)

    def release(self, size: int) -> None:
        self._released += size
        assert self._released <= self._outstanding

    def take_update(self) -> int:
        """Return the window increment to announce now, or 0 if it is not yet worth a frame."""
        increment = self._released
        if increment * 2 < self._size_bytes:
            return 0
        self._released = 0
        self._outstanding -= increment
        return increment

"""The state machine of an HTTP/2 connection (RFC 9113 sections 3, 5.4 and 6.8).

An event that is not in the transition table raises and changes nothing. That would be a local bug, since the peer's
errors arrive as the FAULT event.
"""

from enum import IntEnum
from typing import Final


class ConnectionState(IntEnum):
    """The state of an HTTP/2 connection."""

    GREETING = 0
    """A server waits for the client's preface."""
    SETTLING = 1
    """The peer's SETTINGS must come before any other frame."""
    OPEN = 2
    LEAVING = 3
    """Shutdown has been announced. The peer should open no more streams, but those already in flight are served."""
    DRAINING = 4
    """The final GOAWAY has been sent. Streams above its ID are refused, and the others may finish."""
    FAILED = 5
    """GOAWAY with an error has been sent: whatever still arrives is read and ignored."""
    CLOSED = 6


class ConnectionEvent(IntEnum):
    """An event that changes the connection state."""

    PREFACE = 0
    SETTINGS = 1
    """The first SETTINGS of the peer."""
    ANNOUNCE = 2
    """We announce a graceful shutdown."""
    BIND = 3
    """The peer has seen the announcement."""
    FAULT = 4
    """The peer violated the protocol or a limit, or an internal error occurred."""
    LOST = 5


_S, _E = ConnectionState, ConnectionEvent

CONNECTION_TRANSITIONS: Final[dict[tuple[ConnectionState, ConnectionEvent], ConnectionState]] = {
    (_S.GREETING, _E.PREFACE): _S.SETTLING,
    (_S.SETTLING, _E.SETTINGS): _S.OPEN,
    (_S.SETTLING, _E.ANNOUNCE): _S.LEAVING,
    (_S.OPEN, _E.ANNOUNCE): _S.LEAVING,
    (_S.LEAVING, _E.ANNOUNCE): _S.LEAVING,
    (_S.LEAVING, _E.SETTINGS): _S.LEAVING,  # announced before the client's SETTINGS arrived
    (_S.LEAVING, _E.BIND): _S.DRAINING,
    (_S.DRAINING, _E.ANNOUNCE): _S.DRAINING,
    **{(state, _E.FAULT): _S.FAILED for state in (_S.GREETING, _S.SETTLING, _S.OPEN, _S.LEAVING, _S.DRAINING)},
    **{(state, _E.LOST): _S.CLOSED for state in _S},
}


class IllegalConnectionEvent(Exception):
    """An event that the state does not allow."""


def next_connection_state(state: ConnectionState, event: ConnectionEvent) -> ConnectionState:
    """Return the state after ``event``, or raise `IllegalConnectionEvent`."""
    after = CONNECTION_TRANSITIONS.get((state, event))
    if after is None:
        raise IllegalConnectionEvent(f"{event.name} in state {state.name}")
    return after

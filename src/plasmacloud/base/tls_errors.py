"""Readable messages for TLS handshake failures, and delivery of TLS alerts to the peer.

OpenSSL answers a rejected handshake with an alert that tells the peer why, but asyncio and uvloop close the connection
before sending it. `AlertContext` passes the alert to a `AlertCallback`, so that the accepting code can send it.
"""

import ssl
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any


class AlertCallback:
    """Registers a callback that receives the TLS alert and the error when a handshake fails.

    It applies to one connection: the next one created in the current task's context.
    """

    _waiting: "ContextVar[AlertCallback | None]" = ContextVar("parting_word", default=None)

    def __init__(self, speak: Callable[[bytes, ssl.SSLError], None]) -> None:
        self._speak: Callable[[bytes, ssl.SSLError], None] | None = speak
        self._waiting.set(self)

    @classmethod
    def take(cls) -> Callable[[bytes, ssl.SSLError], None] | None:
        """Return the pending callback and clear it, so that later connections in the same context do not get it."""
        word = cls._waiting.get()
        if word is None:
            return None
        speak, word._speak = word._speak, None
        return speak


_NOT_TLS = {"WRONG_VERSION_NUMBER", "HTTP_REQUEST", "HTTPS_PROXY_REQUEST", "UNEXPECTED_MESSAGE", "RECORD_LAYER_FAILURE"}
_WORDS = {
    "NOT_A_MACHINE": "the peer's certificate does not belong to a current machine of this cluster",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "the peer presented no certificate",
    "NO_SHARED_CIPHER": "no cipher in common with the peer",
    "UNSUPPORTED_PROTOCOL": "the peer does not support TLS 1.2 or later",
    "VERSION_TOO_LOW": "the peer does not support TLS 1.2 or later",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "the peer requires a client certificate",
    "TLSV1_ALERT_UNKNOWN_CA": "the peer does not trust the CA of our certificate",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "the peer rejected our certificate as expired",
    "SSLV3_ALERT_BAD_CERTIFICATE": "the peer rejected our certificate",
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": "the peer rejected our certificate",
    "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE": "the peer rejected our certificate for this purpose",
    "TLSV1_ALERT_PROTOCOL_VERSION": "the peer does not support TLS 1.2 or later",
    "TLSV1_UNRECOGNIZED_NAME": "the peer does not recognize the server name",
    "UNEXPECTED_EOF_WHILE_READING": "the peer closed the connection",
}


class NotAMachine(ssl.SSLError):
    """The peer's certificate is valid, but the port is reserved for the current machines of a closed cluster."""

    reason = "NOT_A_MACHINE"


def speaks_no_tls(error: BaseException | None) -> bool:
    """Return whether the error means that the peer's first bytes were not TLS."""
    return isinstance(error, ssl.SSLError) and error.reason in _NOT_TLS


def describe_tls_error(error: BaseException) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the peer's certificate is not accepted: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        if speaks_no_tls(error):
            return "the peer does not speak TLS"
        return _WORDS.get(error.reason or "", f"TLS handshake failed: {error.reason or error}")
    if isinstance(error, ConnectionError) and not error.args:  # how the event loops report an early close
        return "the peer closed the connection during the TLS handshake"
    return str(error) or type(error).__name__


class AlertSslObject(ssl.SSLObject):
    """An SSL object that passes the alert to its callback before raising a handshake error."""

    spoken_to: "tuple[ssl.MemoryBIO, Callable[[bytes, ssl.SSLError], None]] | None" = None

    def do_handshake(self) -> None:
        try:
            super().do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError, ssl.SSLSyscallError):
            raise
        except ssl.SSLError as error:
            if self.spoken_to is not None:
                outgoing, speak = self.spoken_to
                speak(outgoing.read(), error)
            raise


class AlertContext(ssl.SSLContext):
    """An SSL context whose connections deliver handshake alerts to a `AlertCallback`."""

    sslobject_class = AlertSslObject

    def wrap_bio(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, *args: Any, **named: Any) -> ssl.SSLObject:
        made = super().wrap_bio(incoming, outgoing, *args, **named)
        speak = AlertCallback.take()
        if speak is not None and isinstance(made, AlertSslObject):
            made.spoken_to = (outgoing, speak)
        return made

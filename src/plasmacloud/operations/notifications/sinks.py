"""The destinations of notifications: webhooks and mail."""

import asyncio
import base64
import contextlib
import hashlib
import smtplib
from collections.abc import Callable
from datetime import datetime
from email.message import EmailMessage
from email.policy import SMTP
from email.utils import parseaddr
from pathlib import Path
from typing import Final, Protocol

import msgspec

from plasmacloud.base.address import is_loopback
from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.common.http_api.http_client import Url, client_tls, fetch
from plasmacloud.operations.notifications.rules import Notice

SEND_S: Final = 10.0
_AUTHENTICATED, _GO_ON = 235, 334


class Sink(Protocol):
    """A destination for notifications. ``name`` appears in logs, so it must not contain secrets."""

    name: str

    async def send(self, notice: Notice, at: datetime) -> None:
        """Deliver a notification. Raises `PlasmaError` or ``OSError``."""


class Webhook:
    """POSTs a JSON object. Chat services such as Slack, Mattermost and Rocket.Chat display its ``text`` field."""

    def __init__(self, url: Url) -> None:
        self.name = f"webhook at {url.host}"  # the rest of a webhook URL is a secret
        self._url = url
        self._tls = client_tls() if url.secure else None

    async def send(self, notice: Notice, at: datetime) -> None:
        """Post a notification. Raises `PlasmaError`."""
        body = {"time": at.isoformat(timespec="seconds"), **msgspec.to_builtins(notice)}
        headers = {"content-type": "application/json"}
        answer = await fetch(
            "POST",
            self._url,
            body=msgspec.json.encode(body),
            headers=headers,
            timeout_s=SEND_S,
            tls=self._tls,
            external=True,
        )
        if not 200 <= answer.status < 300:
            raise PlasmaError(f"the webhook returned HTTP status {answer.status}")


class Mail:
    """Sends email through an SMTP server to one recipient, so that a refused address delays or repeats no other mail.

    ``security`` is ``tls``, ``starttls`` or ``none``. ``auto`` selects TLS on port 465, STARTTLS on port 587 or with a
    ``login``, and otherwise none. The server's certificate is verified against ``ca`` or the system's CAs.
    """

    def __init__(
        self,
        to: str,
        sender: str,
        host: str,
        port: int,
        *,
        security: str = "auto",
        login: tuple[str, str | Callable[[], str]] | None = None,
        ca: Path | None = None,
    ) -> None:
        if security == "auto":
            security = "tls" if port == 465 else "starttls" if port == 587 or login else "none"
        if login and security == "none" and not is_loopback(host):
            raise ConfigError("the SMTP password would be sent unencrypted", hint="use --smtp-security starttls or tls")
        self.name = f"mail to {to}"
        self._to, self._sender, self._host, self._port = to, sender, host, port
        self._security, self._login = security, login
        self._tls = None if security == "none" else client_tls(ca=ca)

    async def send(self, notice: Notice, at: datetime) -> None:
        """Mail a notification. Raises `PlasmaError` or ``OSError``, which includes smtplib's errors."""
        message = EmailMessage(SMTP.clone(cte_type="7bit"))
        message["Subject"] = " ".join(f"PlasmaCloud: {notice.text}".split())[:200]
        message["From"], message["To"], message["Date"] = self._sender, self._to, at
        # A retry keeps its ID, by which the recipient's server recognises a duplicate.
        unique = hashlib.sha256(f"{at.isoformat()} {self._to} {notice.text}".encode()).hexdigest()[:32]
        message["Message-ID"] = f"<{unique}@{parseaddr(self._sender)[1].partition('@')[2] or 'localhost'}>"
        message["Auto-Submitted"] = "auto-generated"  # RFC 3834: no automatic replies
        command = f"\n\n    {notice.command}" if notice.command else ""
        message.set_content(f"{notice.text}{command}\n")
        await asyncio.to_thread(self._deliver, message)

    def _deliver(self, message: EmailMessage) -> None:
        with contextlib.closing(
            smtplib.SMTP_SSL(self._host, self._port, timeout=SEND_S, context=self._tls)
            if self._security == "tls"
            else smtplib.SMTP(self._host, self._port, timeout=SEND_S)
        ) as server:
            if self._security == "starttls":
                server.starttls(context=self._tls)
            if self._login is not None:
                user, password = self._login
                _log_in(server, user, password if isinstance(password, str) else password())
            try:
                refused = server.send_message(message)
            except smtplib.SMTPRecipientsRefused as error:
                refused = error.recipients
            with contextlib.suppress(OSError):  # An error now would repeat a mail that the server has accepted.
                server.quit()
        for address, (code, reason) in refused.items():
            raise PlasmaError(f"the mail server has refused {address}: {code} {reason.decode(errors='replace')}")


def _log_in(server: smtplib.SMTP, user: str, password: str) -> None:
    """Authenticate. smtplib can send only ASCII, whereas RFC 4616 specifies UTF-8."""
    if (user + password).isascii():
        server.login(user, password)
        return
    server.ehlo_or_helo_if_needed()
    plain, *lines = (base64.b64encode(it.encode()).decode() for it in (f"\0{user}\0{password}", user, password))
    if "PLAIN" in server.esmtp_features.get("auth", "").upper().split():
        code, reply = server.docmd("AUTH", f"PLAIN {plain}")
    else:
        code, reply = server.docmd("AUTH", "LOGIN")
        while code == _GO_ON and lines:
            code, reply = server.docmd(lines.pop(0))
    if code != _AUTHENTICATED:
        raise smtplib.SMTPAuthenticationError(code, reply)

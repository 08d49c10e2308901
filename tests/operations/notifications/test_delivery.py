"""Mail with STARTTLS and a login, and the notification that the store is gone."""

import asyncio
import base64
import ssl
from datetime import UTC, datetime
from pathlib import Path

import pytest

from plasmacloud.base import pki
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.process import free_ports
from plasmacloud.client import Client
from plasmacloud.operations.notifications import notifier, rules
from plasmacloud.operations.notifications.rules import Notice, StoreOutage
from plasmacloud.operations.notifications.sinks import Mail
from support.wait import DEADLINE_S

NOTICE = Notice(kind="down", subject="h1", text="h1 is down")


def deliver(
    folder: Path, *, offers_tls: bool, trusted: bool, secret: str = "secret"
) -> tuple[list[tuple[bool, bytes]], bool]:
    """Return each line that a mail server received, with whether it was encrypted, and whether the mail was sent."""
    pki.init_authority(folder)
    pki.issue(folder, "mail", ["127.0.0.1"])
    context, heard = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), []
    context.load_cert_chain(folder / "mail.crt", folder / "mail.key")
    hello = b"250-mail\r\n" + b"250-STARTTLS\r\n" * offers_tls + b"250 AUTH PLAIN"
    answers = {b"ehlo": hello, b"star": b"220 go", b"auth": b"235 ok", b"data": b"354 go", b"quit": b"221 bye"}

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"220 mail\r\n")
        try:
            while line := await reader.readline():
                verb, secure = line[:4].lower(), writer.get_extra_info("ssl_object") is not None
                heard.append((secure, line.strip()))
                writer.write(answers.get(verb, b"250 ok") + b"\r\n")
                if verb == b"star":
                    await writer.start_tls(context)
                if verb == b"data":
                    heard.append((secure, await reader.readuntil(b"\r\n.\r\n")))
                    writer.write(b"250 ok\r\n")
        except OSError:
            pass
        writer.close()

    async def send() -> bool:
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            ca = folder / "ca.crt" if trusted else None
            password = "before its rotation"
            login = "ann", lambda: password
            mail = Mail("ops@example.org", "a@b", *server.sockets[0].getsockname(), login=login, ca=ca)
            password = secret
            try:
                await mail.send(NOTICE, datetime.now(UTC))
            except OSError:
                return False
            return True

    return heard, asyncio.run(send())


@pytest.mark.parametrize("secret", ["secret", "Grüße"])
def test_mail_is_encrypted_before_the_login(tmp_path: Path, secret: str) -> None:
    heard, sent = deliver(tmp_path, offers_tls=True, trusted=True, secret=secret)
    assert sent
    assert (True, b"AUTH PLAIN " + base64.b64encode(f"\0ann\0{secret}".encode())) in heard
    assert any(secure and b"h1 is down" in line for secure, line in heard)


@pytest.mark.parametrize(("offers_tls", "trusted"), [(False, True), (True, False)])
def test_the_password_is_not_sent_to_an_unverified_server(tmp_path: Path, offers_tls: bool, trusted: bool) -> None:
    heard, sent = deliver(tmp_path, offers_tls=offers_tls, trusted=trusted)
    assert not sent
    assert not any(line.startswith(b"AUTH") for _, line in heard)
    with pytest.raises(ConfigError, match="unencrypted"):
        Mail("a@b", "a@b", "mail.invalid", 25, security="none", login=("ann", "secret"))


def test_a_lasting_outage_is_reported_once_and_so_is_its_end() -> None:
    outage = StoreOutage("n1")
    looks = [(0, False), (5, True), (10, False), (15, False), (20, False), (25, False), (30, True), (35, True)]
    said = [(at_s, each.kind) for at_s, answers in looks for each in outage.look(at_s, at_s, answers=answers)]
    assert said == [(20, "down"), (30, "over")]


def test_the_notifier_needs_no_store_to_report_its_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rules, "LASTS_S", 0.0)

    class Inbox(asyncio.Queue[Notice]):
        name = "inbox"

        async def send(self, notice: Notice, at: datetime) -> None:
            self.put_nowait(notice)

    async def first_notice() -> Notice:
        async with Client([f"127.0.0.1:{free_ports(1)[0]}"], timeout=0.1) as client:
            task = asyncio.create_task(notifier.run_notifier(client, None, [inbox := Inbox()], "n1"))
            try:
                return await asyncio.wait_for(inbox.get(), DEADLINE_S)
            finally:
                task.cancel()
                await asyncio.wait([task])

    assert "The store has no quorum" in asyncio.run(first_notice()).text

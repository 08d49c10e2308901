"""`plasma notify`: what arrives at a webhook, and by mail."""

import asyncio
import json
import re
import socketserver
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from queue import Queue
from unittest import mock

import pytest

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.tasks import cancel_all
from plasmacloud.client import Client, ClientError
from plasmacloud.common.http_api.http_client import parse_url
from plasmacloud.control import silence
from plasmacloud.iam import access_review
from plasmacloud.operations.notifications import notifier, rules
from plasmacloud.operations.notifications.notifier import TOLD, run_notifier
from plasmacloud.operations.notifications.sinks import Webhook
from support.cli import Cli
from support.store import Store
from support.wait import DEADLINE_S, wait_until


class Hook(ThreadingHTTPServer):
    """A webhook that records its requests and refuses the first ``refuses`` of them."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Request)
        self.heard: Queue[dict[str, str]] = Queue()
        self.refuses = 0

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}/hooks/secret"


class _Request(BaseHTTPRequestHandler):
    server: Hook

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        self.server.refuses -= 1
        if self.server.refuses < 0:
            self.server.heard.put(body)
        self.send_response(200 if self.server.refuses < 0 else 503)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


class _MailRequest(socketserver.StreamRequestHandler):
    """A minimal SMTP server that accepts one message. Its error after that must not cause a second delivery."""

    def handle(self) -> None:
        self.wfile.write(b"220 here\r\n")
        for line in self.rfile:
            if line.upper().startswith(b"DATA"):
                self.wfile.write(b"354 go on\r\n")
                lines = iter(self.rfile.readline, b".\r\n")
                self.server.mails.put(b"".join(lines).decode())
            if b"typo" in line:
                self.wfile.write(b"550 no such user\r\n")
                continue
            self.wfile.write(b"421 shutting down\r\n" if line.upper().startswith(b"QUIT") else b"250 good\r\n")


@pytest.fixture
def hook() -> Iterator[Hook]:
    with Hook() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def test_a_test_notification_reports_whether_it_was_delivered(plasma: Cli, hook: Hook) -> None:
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), _MailRequest) as post:
        post.mails = Queue()
        threading.Thread(target=post.serve_forever, daemon=True).start()
        address = f"127.0.0.1:{post.server_address[1]}"
        done = plasma("notify", "--test", "--webhook", hook.url, "--mail", "ops@example.org", "--smtp", address)
        assert done.exit_code == 0, done.output
        assert "secret" not in done.output
        assert "all is well" in hook.heard.get(timeout=DEADLINE_S)["text"]
        mail = post.mails.get(timeout=DEADLINE_S)
        assert "Subject: PlasmaCloud: A test of plasma notify" in mail
        assert "To: ops@example.org" in mail
        assert re.search(r"^Message-ID:\s+<\w+@[^>]+>", mail, re.MULTILINE)
        partly = plasma("notify", "--test", "--mail", "typo@example.org; ops@example.org,", "--smtp", address)
        assert (partly.exit_code, partly.stdout) == (ExitCode.CONFIG, "mail to ops@example.org: delivered\n")
        assert "refused typo@example.org: 550 no such user" in partly.stderr
        unreadable = plasma("notify", "--test", "--mail", "ops@example.org", "--mail", "<>", "--smtp", address)
        assert "'<>' is not a mail address" in unreadable.stderr
        post.shutdown()
    refused = plasma("notify", "--test", "--mail", "ops@example.org", "--smtp", address)
    assert refused.exit_code == ExitCode.CONFIG
    assert plasma("notify").exit_code == ExitCode.CONFIG


def test_a_lasting_problem_is_delivered_once_despite_a_webhook_failure(
    store: Store, hook: Hook, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rules, "LASTS_S", 0.1)
    hook.refuses = 1

    async def life() -> set[str]:
        async with Client(store.endpoints, timeout=DEADLINE_S) as client:
            await client.delete(TOLD)
            tasks = [
                asyncio.create_task(run_notifier(client, None, [Webhook(parse_url(hook.url))], f"n{number}"))
                for number in (1, 2)
            ]
            heard = []
            while not any("hosts are missing" in notice["text"] for notice in heard):
                heard.append(await asyncio.to_thread(hook.heard.get, timeout=DEADLINE_S))
            tasks[0].cancel()
            async with asyncio.timeout(DEADLINE_S):
                async for leader in client.election("plasma-notices").observe():
                    if leader is not None and leader.value == b"n2":
                        break
            await asyncio.sleep(1)  # it looks, and has nothing new to tell
            tasks[1].cancel()
            await asyncio.wait(tasks)
            while not hook.heard.empty():
                heard.append(hook.heard.get())
            texts = [notice["text"] for notice in heard]
            assert len(texts) == len(set(texts)), "told twice"
            return set(texts)

    assert any("hosts are missing" in text for text in asyncio.run(life()))


def test_a_restored_cluster_sends_no_notification_until_it_is_resumed(store, hook, monkeypatch):
    monkeypatch.setattr(rules, "LASTS_S", 0)
    monkeypatch.setattr(silence, "_POLL_S", 0.01)
    monkeypatch.setattr(silence, "is_silent", checks := mock.AsyncMock(wraps=silence.is_silent))

    async def main():
        async with Client(store.endpoints, timeout=DEADLINE_S) as client:
            await client.delete(TOLD)
            await silence.silence(client)
            task = asyncio.create_task(run_notifier(client, None, [Webhook(parse_url(hook.url))], "n1"))
            try:
                await asyncio.to_thread(wait_until, lambda: checks.await_count > 20)
                assert hook.heard.empty()
            finally:
                await access_review.accept(client)
                await silence.resume(client)
            assert await asyncio.to_thread(hook.heard.get, timeout=DEADLINE_S)
            await cancel_all(task)

    asyncio.run(main())


@pytest.mark.parametrize("restored", [False, True])
def test_only_a_cluster_that_is_not_silent_reports_starting_without_a_quorum(monkeypatch, restored):
    async def is_silent(client, *, serializable=False):
        if not serializable:
            raise ClientError("there is no quorum")
        return restored

    async def main():
        task = asyncio.create_task(notifier._watch_store(None, [outbox]))
        await asyncio.sleep(0)
        await cancel_all(task)

    outbox = mock.Mock()
    monkeypatch.setattr(notifier, "is_silent", is_silent)
    monkeypatch.setattr(rules.StoreOutage, "look", lambda *_, answers: [] if answers else [mock.Mock(kind="", text="")])
    asyncio.run(main())
    assert outbox.put.called != restored


@pytest.mark.parametrize("flag", ["--check", "--reload"])
def test_the_server_refuses_a_configuration_whose_webhook_has_a_user_name(plasma, tmp_path, flag):
    (file := tmp_path / "server.toml").write_text(
        f'name = "n1"\naddress = "127.0.0.1"\ndata-dir = "{tmp_path}"\n[notify]\nwebhook = ["http://ann:x@127.0.0.1/"]\n'
    )
    assert "notify: webhook contains a user name" in plasma.fails("server", "--config", file, flag, exit_code=6)

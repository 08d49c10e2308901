"""`plasma login --provider`, as a user does it: a browser comes back to his machine, or is on another one."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from iam_server import IamServer, Store, User, until
from joserfc.jwk import ECKey
from openid_provider import CLIENT, SECRET, OpenIdProvider

from plasmacloud.base.errors import ExitCode


@pytest.fixture(scope="module")
def provider() -> Iterator[OpenIdProvider]:
    with OpenIdProvider().serving() as provider:
        yield provider


@pytest.fixture
def corp(ann: User, provider: OpenIdProvider) -> Iterator[OpenIdProvider]:
    """The provider, which makes users, as ann has registered it."""
    provider.__dict__.update(
        person={"sub": "u-1", "preferred_username": "Carol"}, claims={}, bad={}, metadata={}, asked=[]
    )
    del provider.published[1:]
    put(ann, provider, "--make-users")
    yield provider
    for user in json.loads(ann.does("iam", "user", "list", "-o", "json")):
        if user["name"] != "ann":
            ann.does("iam", "user", "delete", user["name"])


def put(ann: User, provider: OpenIdProvider, *flags: str) -> str:
    args = ("--issuer", provider.url, "--client-id", CLIENT, "--client-secret-file", "-", *flags)
    return ann.does("iam", "provider", "put", "corp", *args, input=SECRET)


class Login:
    """A `plasma login` under way."""

    def __init__(self, user: User, server: IamServer, *flags: str) -> None:
        argv = [sys.executable, "-m", "plasmacloud", "login", "--provider", "corp", "--server", server.url, *flags]
        self._said = user.directory / "said"
        user.directory.mkdir(exist_ok=True)
        with self._said.open("wb") as out:
            env = os.environ | {"XDG_CONFIG_HOME": str(user.directory)}
            self.process = subprocess.Popen(argv, env=env, stdin=subprocess.DEVNULL, stdout=out, stderr=out)

    @property
    def said(self) -> str:
        return self._said.read_text()

    @property
    def page(self) -> str:
        """Where the browser is to go."""
        until(lambda: "\n\n" in self.said or self.process.poll() is not None, "it names no page")
        found = re.search(r"^  (http\S+)$", self.said, re.MULTILINE)
        assert found, self.said
        return found[1]

    def end(self) -> tuple[int, str]:
        return self.process.wait(60), self.said


@contextmanager
def logging_in(user: User, server: IamServer, *flags: str) -> Iterator[Login]:
    login = Login(user, server, *flags)
    try:
        yield login
    finally:
        if login.process.poll() is None:
            login.process.kill()
        login.process.wait()


def browse(url: str) -> str:
    """What the user sees in the end; redirects are followed."""
    try:
        with urllib.request.urlopen(url, timeout=30) as answer:
            return str(answer.read().decode())
    except urllib.error.HTTPError as refused:
        with refused:
            return f"{refused.code}"


def log_in(user: User, server: IamServer) -> tuple[int, str]:
    with logging_in(user, server) as login:
        browse(login.page)
        return login.end()


@pytest.fixture
def carol(iam_store: Store, tmp_path: Path) -> User:
    return User(tmp_path / "carol", iam_store)


def test_who_logs_in_there_is_a_user_here(corp: OpenIdProvider, ann: User, carol: User, server: IamServer) -> None:
    with logging_in(carol, server) as login:
        assert browse(login.page) == "Go back to the terminal.\n"
        assert login.end()[0] == ExitCode.OK, login.said
    assert login.said.endswith("logged in as carol\n")
    assert carol.does("whoami") == "carol\n"
    own = json.loads((carol.directory / "plasma" / "credentials.json").read_text())
    assert own["ends_s"] - time.time() == pytest.approx(24 * 3600, abs=600)
    assert "corp" in ann.does("iam", "provider", "list")
    assert SECRET not in ann.does("iam", "provider", "list", "-o", "json")
    for secret in (SECRET, own["refresh_token"], own["access_token"]):
        assert secret not in server.log


def test_groups_follow_the_provider(corp: OpenIdProvider, ann: User, carol: User, server: IamServer) -> None:
    ann.does("iam", "group", "put", "ops", "ann")
    put(ann, corp, "--make-users", "--group", "Cloud Team=ops")
    for theirs, ours in ((["Cloud Team", "ann"], ["ann", "carol"]), ([], ["ann"])):
        corp.person["groups"] = theirs
        assert log_in(carol, server)[0] == ExitCode.OK
        assert json.loads(ann.does("iam", "group", "list", "-o", "json")) == [{"name": "ops", "members": ours}]
    put(ann, corp, "--make-users")
    ann.does("iam", "group", "delete", "ops")


def test_a_name_alone_takes_nobody_over(corp: OpenIdProvider, ann: User, carol: User, server: IamServer) -> None:
    ann.does("iam", "user", "add", "carol", "--new-password-file", "-", input="a local user")
    code, said = log_in(carol, server)
    assert (code, "user carol exists but is not linked to corp" in said) == (ExitCode.NOT_EXECUTED, True)
    until(lambda: "log in at corp" in ann.does("audit"), "the refusal is not in the audit")
    ann.does("iam", "user", "link", "carol", "corp")
    assert log_in(carol, server)[0] == ExitCode.OK, "now the two are the same person"
    corp.person["preferred_username"] = "carol.married"
    assert log_in(carol, server)[1].endswith("logged in as carol\n"), "whatever her name is there"
    corp.person = {"sub": "u-2", "preferred_username": "carol"}
    assert "carol is linked to a different account" in log_in(carol, server)[1]
    ann.does("iam", "user", "link", "carol")
    assert "the session has ended" in carol.plasma("whoami").stderr


def test_only_users_that_there_are(corp: OpenIdProvider, ann: User, carol: User, server: IamServer) -> None:
    put(ann, corp)
    assert "plasma iam user add carol --provider corp" in log_in(carol, server)[1]
    ann.does("iam", "user", "add", "carol", "--provider", "corp")
    assert log_in(carol, server)[0] == ExitCode.OK
    ann.does("iam", "user", "disable", "carol")
    assert "disabled" in log_in(carol, server)[1]


def test_with_the_browser_of_another_machine(corp: OpenIdProvider, carol: User, server: IamServer) -> None:
    corp.said_yes = False
    with logging_in(carol, server, "--device") as login:
        until(lambda: corp.asked.count("/token") >= 2, "it does not ask again")
        assert "WDJB-MJHT" in login.said
        corp.said_yes = True
        assert login.end() == (ExitCode.OK, login.said)
    assert carol.does("whoami") == "carol\n"


def test_another_identity_server_finishes_what_one_has_begun(
    corp: OpenIdProvider, carol: User, server: IamServer, iam_store: Store, tmp_path: Path
) -> None:
    first = IamServer(iam_store, tmp_path)
    try:
        first.start()
        with logging_in(carol, server, "--server", f"{first.url},{server.url}") as login:
            page = login.page
            first.process.kill()
            browse(page)
            assert login.end()[0] == ExitCode.OK, login.said
    finally:
        first.process.stop()


def test_answers_that_do_not_belong_to_the_login(corp: OpenIdProvider, carol: User, server: IamServer) -> None:
    with logging_in(carol, server) as login:
        callback = re.search(r"redirect_uri=([^&]+)", login.page)
        assert callback
        own = urllib.parse.unquote(callback[1])
        for wrong in ("", "?code=1", "?code=1&state=wrong", "?state=", "/else"):
            assert browse(own + wrong) == "400"
        browse(login.page)
        assert login.end()[0] == ExitCode.OK, "it has waited for the right one"


def test_a_provider_that_takes_one_address_only(corp: OpenIdProvider, carol: User, server: IamServer) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        refused = carol.plasma("login", "--provider", "corp", "--server", server.url, "--callback-port", port)
        assert (refused.exit_code, f"cannot listen on 127.0.0.1:{port}" in refused.stderr) == (ExitCode.CONFIG, True)
    with logging_in(carol, server, "--callback-port", port) as login:
        assert f"127.0.0.1%3A{port}%2Fcallback" in login.page
        browse(login.page)
        assert login.end()[0] == ExitCode.OK


def test_it_does_not_wait_for_ever(corp: OpenIdProvider, carol: User, server: IamServer) -> None:
    with logging_in(carol, server, "--wait", "100ms") as login:
        code, said = login.end()
        assert (code, "not completed within 0.1 s" in said) == (ExitCode.NOT_EXECUTED, True)
    with logging_in(carol, server) as login:
        assert login.page
        login.process.send_signal(signal.SIGINT)
        assert login.end()[0] == ExitCode.INTERRUPTED


def test_new_keys_of_the_provider_are_found(corp: OpenIdProvider, ann: User, carol: User, server: IamServer) -> None:
    corp.key = ECKey.generate_key("P-256", {"kid": "k2"})
    corp.published.append(corp.key)
    assert log_in(carol, server)[0] == ExitCode.OK
    corp.key = ECKey.generate_key("P-256", {"kid": "nobody knows it"})
    asked = corp.asked.count("/keys")
    for _ in range(3):
        assert "signed with a key that the provider does not publish" in log_in(carol, server)[1]
    assert corp.asked.count("/keys") <= asked + 1, "they are not asked for at each login"
    corp.key = corp.published[0]

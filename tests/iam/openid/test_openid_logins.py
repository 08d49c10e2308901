"""`plasma login --provider`, with the browser flow and the device flow."""

import json
import re
import signal
import socket
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from iam_server import IamServer, User
from joserfc.jwk import ECKey
from openid_provider import CLIENT, SECRET, OpenIdProvider

from plasmacloud.base.errors import ExitCode
from support.cli import start_process
from support.store import Store
from support.wait import DEADLINE_S, wait_until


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
    return ann.does("iam", "provider", "set", "corp", *args, input=SECRET)


class Login:
    """A `plasma login` under way."""

    def __init__(self, user: User, server: IamServer, *flags: str) -> None:
        arguments = ("login", "--provider", "corp", "--server", server.url, *flags)
        log = user.directory / "login.log"
        log.unlink(missing_ok=True)
        self.process = start_process(*arguments, log_path=log, env=user.plasma.env)

    @property
    def output(self) -> str:
        return self.process.log_path.read_text()

    @property
    def page(self) -> str:
        """The URL that the command asks the user to open."""
        wait_until(lambda: "\n\n" in self.output or not self.process.running, "the command prints a URL")
        found = re.search(r"^  (http\S+)$", self.output, re.MULTILINE)
        assert found, self.output
        return found[1]

    def end(self) -> tuple[int, str]:
        return self.process.wait(DEADLINE_S), self.output


@contextmanager
def logging_in(user: User, server: IamServer, *flags: str) -> Iterator[Login]:
    login = Login(user, server, *flags)
    try:
        yield login
    finally:
        login.process.kill()


def browse(url: str) -> str:
    """Follow redirects and return the final page."""
    try:
        with urllib.request.urlopen(url, timeout=DEADLINE_S) as answer:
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


def test_the_first_provider_login_creates_a_user(
    corp: OpenIdProvider, ann: User, carol: User, server: IamServer
) -> None:
    with logging_in(carol, server) as login:
        assert browse(login.page) == "Go back to the terminal.\n"
        assert login.end()[0] == ExitCode.OK, login.output
    assert login.output.endswith("logged in as carol\n")
    assert carol.does("whoami") == "carol\n"
    own = json.loads((carol.directory / "plasma" / "credentials.json").read_text())
    assert own["ends_s"] - time.time() == pytest.approx(24 * 3600, abs=600)
    assert "corp" in ann.does("iam", "provider", "list")
    assert SECRET not in ann.does("iam", "provider", "list", "-o", "json")
    for secret in (SECRET, own["refresh_token"], own["access_token"]):
        assert secret not in server.log


def test_groups_follow_the_provider(corp: OpenIdProvider, ann: User, carol: User, server: IamServer) -> None:
    ann.does("iam", "group", "set", "ops", "ann")
    put(ann, corp, "--make-users", "--group", "Cloud Team=ops")
    for theirs, ours in ((["Cloud Team", "ann"], ["ann", "carol"]), ([], ["ann"])):
        corp.person["groups"] = theirs
        assert log_in(carol, server)[0] == ExitCode.OK
        assert json.loads(ann.does("iam", "group", "list", "-o", "json")) == [{"name": "ops", "members": ours}]
    put(ann, corp, "--make-users")
    ann.does("iam", "group", "delete", "ops")


def test_a_matching_name_does_not_take_over_a_local_user(
    corp: OpenIdProvider, ann: User, carol: User, server: IamServer
) -> None:
    ann.does("iam", "user", "create", "carol", "--new-password-file", "-", input="a local user")
    code, output = log_in(carol, server)
    assert (code, "user carol exists but is not linked to corp" in output) == (ExitCode.NOT_EXECUTED, True)
    wait_until(lambda: "log in at corp" in ann.does("audit"), "the refusal is audited")
    ann.does("iam", "user", "link", "carol", "corp")
    assert log_in(carol, server)[0] == ExitCode.OK, "now the two are the same person"
    corp.person["preferred_username"] = "carol.married"
    assert log_in(carol, server)[1].endswith("logged in as carol\n"), "whatever her name is there"
    corp.person = {"sub": "u-2", "preferred_username": "carol"}
    assert "carol is linked to a different account" in log_in(carol, server)[1]
    ann.does("iam", "user", "link", "carol")
    assert "the session has ended" in carol.plasma("whoami").stderr


def test_without_make_users_only_existing_users_log_in(
    corp: OpenIdProvider, ann: User, carol: User, server: IamServer
) -> None:
    put(ann, corp, "--no-make-users")
    assert "plasma iam user create carol --provider corp" in log_in(carol, server)[1]
    ann.does("iam", "user", "create", "carol", "--provider", "corp")
    assert log_in(carol, server)[0] == ExitCode.OK
    ann.does("iam", "user", "disable", "carol")
    assert "disabled" in log_in(carol, server)[1]


def test_the_device_flow_polls_until_the_user_approves(corp: OpenIdProvider, carol: User, server: IamServer) -> None:
    corp.said_yes = False
    with logging_in(carol, server, "--device") as login:
        wait_until(lambda: corp.asked.count("/token") >= 2, "the command polls again")
        assert "WDJB-MJHT" in login.output
        corp.said_yes = True
        assert login.end() == (ExitCode.OK, login.output)
    assert carol.does("whoami") == "carol\n"


def test_another_identity_server_completes_a_login_after_a_crash(
    corp: OpenIdProvider, carol: User, server: IamServer, iam_store: Store, tmp_path: Path
) -> None:
    first = IamServer(iam_store, tmp_path)
    try:
        first.start()
        with logging_in(carol, server, "--server", f"{first.url},{server.url}") as login:
            page = login.page
            first.process.kill()
            browse(page)
            assert login.end()[0] == ExitCode.OK, login.output
    finally:
        first.process.stop()


def test_callbacks_with_a_wrong_state_are_refused(corp: OpenIdProvider, carol: User, server: IamServer) -> None:
    with logging_in(carol, server) as login:
        callback = re.search(r"redirect_uri=([^&]+)", login.page)
        assert callback
        own = urllib.parse.unquote(callback[1])
        for wrong in ("", "?code=1", "?code=1&state=wrong", "?state=", "/else"):
            assert browse(own + wrong) == "400"
        browse(login.page)
        assert login.end()[0] == ExitCode.OK, "it has waited for the right one"


def test_the_callback_port_can_be_fixed(corp: OpenIdProvider, carol: User, server: IamServer) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        refused = carol.plasma("login", "--provider", "corp", "--server", server.url, "--callback-port", port)
        assert (refused.exit_code, f"cannot listen on 127.0.0.1:{port}" in refused.stderr) == (ExitCode.CONFIG, True)
    with logging_in(carol, server, "--callback-port", port) as login:
        assert f"127.0.0.1%3A{port}%2Fcallback" in login.page
        browse(login.page)
        assert login.end()[0] == ExitCode.OK


def test_a_login_ends_on_timeout_or_ctrl_c(corp: OpenIdProvider, carol: User, server: IamServer) -> None:
    with logging_in(carol, server, "--within", "100ms") as login:
        code, output = login.end()
        assert (code, "not completed within 0.1 s" in output) == (ExitCode.NOT_EXECUTED, True)
    with logging_in(carol, server) as login:
        assert login.page
        login.process.signal(signal.SIGINT)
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

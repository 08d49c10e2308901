"""The commands for users, roles, sessions and API tokens, against a real identity server."""

import json
import os
import signal
import socket
import stat
import subprocess
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import jwt
import pytest
from iam_server import IamServer, User

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.pki import init_authority, issue
from plasmacloud.base.process import free_ports
from plasmacloud.iam.sessions import SESSION_S
from support.cli import PLASMA
from support.store import Store
from support.wait import DEADLINE_S, wait_until

SECRET = "battery staple"


@pytest.fixture
def bob(ann: User, server: IamServer, iam_store: Store, tmp_path: Path) -> User:
    """A user without roles, logged in."""
    ann.plasma("iam", "user", "delete", "bob")
    ann.does("iam", "user", "create", "bob", "--new-password-file", "-", input=SECRET)
    bob = User(tmp_path / "bob", iam_store)
    bob.log_in("bob", SECRET, server.url)
    return bob


def test_users_groups_projects_and_bindings_are_managed_and_logged(ann: User, bob: User) -> None:
    assert ann.does("whoami") == "ann\n  admin of everything\n"
    assert bob.does("whoami") == "bob\n"
    refused = bob.plasma("iam", "user", "list")
    assert (refused.exit_code, "bob has no role for everything" in refused.stderr) == (ExitCode.NOT_EXECUTED, True)

    assert ann.does("iam", "bind", "bob", "operator", "default") == "bob is operator of default\n"
    said = ann.does("iam", "can", "bob", "vm.start", "default/web1")
    assert said == "yes: bob is operator of the project default; vm.start needs operator\n"
    assert ann.does("iam", "can", "bob", "vm:start", "web1") == said
    denied = bob.plasma("iam", "can", "bob", "vm.delete", "default")
    assert (denied.exit_code, denied.stdout[:3]) == (ExitCode.FAILED, "no:")

    ann.does("iam", "project", "create", "shop", "--description", "the web shop")
    ann.does("iam", "group", "set", "ops", "bob")
    ann.does("iam", "bind", "group:ops", "viewer", "shop")
    assert bob.does("whoami") == "bob\n  operator of default\n  viewer of shop\n"
    listed = json.loads(ann.does("iam", "user", "list", "-o", "json"))
    assert [(user["name"], user["groups"]) for user in listed] == [("ann", []), ("bob", ["ops"])]
    logged = json.loads(ann.does("iam", "log", "--limit", "3", "-o", "json"))
    assert [(each["by"], each["what"]) for each in logged] == [
        ("ann", "make group:ops viewer of shop"),
        ("ann", "put group ops"),
        ("ann", "put project shop"),
    ]
    ann.does("iam", "unbind", "bob", "default")
    ann.does("iam", "group", "delete", "ops")
    ann.does("iam", "project", "delete", "shop")
    assert bob.does("whoami") == "bob\n"


def test_a_projects_administrator_gives_roles_in_it_and_nowhere_else(ann: User, bob: User) -> None:
    ann.does("iam", "bind", "bob", "admin", "default")
    assert bob.does("iam", "bind", "ann", "viewer", "default")
    assert bob.does("iam", "unbind", "ann", "default")
    assert bob.plasma("iam", "bind", "bob", "admin", "*").exit_code == ExitCode.NOT_EXECUTED
    assert bob.plasma("iam", "user", "create", "eve", "--machine").exit_code == ExitCode.NOT_EXECUTED


def test_invalid_user_names_are_refused(ann: User, bob: User) -> None:
    for name in ("bob/disable", "..", "", "a b", "Bob", "a%2Fb", "ä?x"):
        refused = ann.plasma("iam", "user", "create", name, "--machine")
        assert "is not a valid" in refused.stderr, name
    assert bob.does("whoami") == "bob\n"


def test_the_credentials_file_is_private_and_removed_at_logout(ann: User) -> None:
    path = ann.directory / "plasma" / "credentials.json"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    ann.does("logout")
    assert not path.exists()
    gone = ann.plasma("whoami")
    assert (gone.exit_code, "not logged in" in gone.stderr) == (ExitCode.NOT_EXECUTED, True)


def test_logout_removes_credentials_even_if_no_server_is_reachable(ann: User, server: IamServer) -> None:
    path = ann.directory / "plasma" / "credentials.json"
    (nobody,) = free_ports(1)
    own = json.loads(path.read_text())
    path.write_text(json.dumps(own | {"servers": [f"http://127.0.0.1:{nobody}"], "expires_s": 4e9, "ends_s": 4.1e9}))
    left = ann.plasma("logout")
    assert (left.exit_code, path.exists()) == (ExitCode.INCOMPLETE, False)
    for part in ("connection refused", "until 2099-12-03", "until 2096-10-02", "--everywhere"):
        assert part in left.stderr, part

    before = {name: value for name, value in own.items() if name != "ends_s"}  # of a login by an earlier version
    path.write_text(json.dumps(before | {"servers": [f"http://127.0.0.1:{nobody}"], "expires_s": 0}))
    assert "for 30 days at most" in ann.plasma("logout").stderr

    path.write_text("{")
    assert "cannot be read" in ann.plasma("logout").stderr
    assert not path.exists()


def test_logout_removes_credentials_before_contacting_the_server(ann: User) -> None:
    path = ann.directory / "plasma" / "credentials.json"
    with socket.create_server(("127.0.0.1", 0)) as silent:
        server = f"http://127.0.0.1:{silent.getsockname()[1]}"
        path.write_text(json.dumps(json.loads(path.read_text()) | {"servers": [server]}))
        argv = [*PLASMA, "--timeout", "1h", "logout"]
        logout = subprocess.Popen(argv, env=os.environ | {"XDG_CONFIG_HOME": str(ann.directory)})
        try:
            connection, _ = silent.accept()
            with connection:
                assert not path.exists()
                logout.send_signal(signal.SIGINT)
                assert logout.wait(DEADLINE_S) == ExitCode.INTERRUPTED
        finally:
            logout.kill()
            logout.wait()


def test_all_logins_of_a_user_end_at_once(ann: User, bob: User, server: IamServer, iam_store: Store) -> None:
    phone = User(bob.directory / "phone", iam_store)
    phone.log_in("bob", SECRET, server.url)
    assert phone.does("logout", "--everywhere")
    wait_until(lambda: bob.call("GET", "/v1/whoami") == 401, "the other session has ended")
    assert "the session has ended" in bob.plasma("whoami").stderr
    assert ann.does("whoami")


def test_renewing_a_token_does_not_extend_the_session(ann: User) -> None:
    path = ann.directory / "plasma" / "credentials.json"
    before = json.loads(path.read_text())
    assert before["ends_s"] - time.time() == pytest.approx(SESSION_S, abs=600)
    path.write_text(json.dumps(before | {"expires_s": 0}))
    ann.does("whoami")
    assert json.loads(path.read_text())["ends_s"] == pytest.approx(before["ends_s"], abs=5), (
        "renewing does not prolong it"
    )


def test_login_skips_an_unreachable_server(ann: User, server: IamServer) -> None:
    (nobody,) = free_ports(1)
    ann.log_in("ann", "correct horse", f"http://127.0.0.1:{nobody}", server.url)
    assert ann.does("iam", "project", "set", "default", "--description", "the rest")


def test_login_over_tls_needs_the_ca(ann: User, iam_store: Store, tmp_path: Path) -> None:
    pki = tmp_path / "pki"
    init_authority(pki)
    issue(pki, "n1", hosts=["127.0.0.1"])
    flags = ("--tls-cert", f"{pki}/n1.crt", "--tls-key", f"{pki}/n1.key")
    server = IamServer(iam_store, tmp_path, *flags, scheme="https")
    login = ("login", "ann", "--server", server.url, "--password-file", "-")
    try:
        server.start()
        refused = ann.plasma(*login, input="correct horse")
        assert (refused.exit_code, "--ca FILE" in refused.stderr) == (ExitCode.UNAVAILABLE, True)
        ann.does(*login, "--ca", f"{pki}/ca.crt", input="correct horse")
        assert ann.does("whoami") == "ann\n  admin of everything\n"
    finally:
        server.process.stop()


def test_an_expired_access_token_is_refreshed_automatically(ann: User) -> None:
    path = ann.directory / "plasma" / "credentials.json"
    before = json.loads(path.read_text())
    path.write_text(json.dumps(before | {"expires_s": 0}))
    assert ann.does("whoami")
    after = json.loads(path.read_text())
    assert after["refresh_token"] != before["refresh_token"]


def test_wrong_passwords_and_removing_the_last_administrator_are_refused(ann: User, server: IamServer) -> None:
    for name in ("ann", "nobody"):
        wrong = ann.plasma("login", name, "--server", server.url, "--password-file", "-", input="wrong password")
        assert "wrong user name or password" in wrong.stderr
    for args in (("user", "delete", "ann"), ("user", "disable", "ann"), ("unbind", "ann", "*")):
        refused = ann.plasma("iam", *args)
        assert "would leave no global administrator" in refused.stderr, args
    assert (
        "an administrator already exists: ann"
        in ann.plasma("iam", "init", "eve", "--new-password-file", "-", input=SECRET).stderr
    )


def test_api_tokens_are_created_listed_without_their_secret_and_revoked(ann: User) -> None:
    ann.does("iam", "user", "create", "backup", "--machine")
    token = json.loads(ann.does("token", "create", "--user", "backup", "-o", "json"))
    assert token["token"].startswith("plasma-api_")
    assert token["id"] in ann.does("token", "list")
    assert token["token"] not in ann.does("token", "list", "-o", "json")
    ann.does("token", "delete", token["id"])
    assert f"API token {token['id']} does not exist" in ann.plasma("token", "delete", token["id"]).stderr
    ann.does("iam", "user", "delete", "backup")


def test_a_new_password_ends_all_logins(ann: User, bob: User, server: IamServer) -> None:
    (bob.directory / "old").write_text(SECRET)
    change = ("iam", "user", "passwd", "--new-password-file", "-", "--old-password-file")
    assert "wrong user name or password" in bob.plasma(*change, "/dev/null", input="another one").stderr
    bob.does(*change, str(bob.directory / "old"), input="another one")
    assert "the session has ended" in bob.plasma("whoami").stderr
    bob.log_in("bob", "another one", server.url)
    assert bob.does("whoami") == "bob\n"


def test_the_server_log_contains_no_secrets(ann: User, bob: User, server: IamServer) -> None:
    token = ann.does("token", "create").strip()
    said = server.log
    assert "path=/v1/users/bob" in said
    assert "user=ann" in said
    credentials = json.loads((ann.directory / "plasma" / "credentials.json").read_text())
    for secret in (SECRET, "correct horse", token, credentials["access_token"], credentials["refresh_token"]):
        assert secret not in said


def test_replacing_the_signing_keys_revokes_tokens_but_keeps_sessions(ann: User, bob: User) -> None:
    before = bob.does("token", "show")
    assert bob.plasma("token", "replace-keys").exit_code == ExitCode.NOT_EXECUTED
    ann.does("token", "replace-keys")
    wait_until(lambda: bob.call("GET", "/v1/whoami") == 401, "the old token is refused")
    assert bob.does("whoami") == "bob\n", "the session continues with a new token"
    assert bob.does("token", "show") != before


def test_a_reused_refresh_token_ends_the_session(ann: User, bob: User, server: IamServer) -> None:
    path = bob.directory / "plasma" / "credentials.json"
    stolen = json.loads(path.read_text()) | {"expires_s": 0}
    for _ in range(2):  # After two renewals, the stolen token is too old for a retry.
        path.write_text(json.dumps(json.loads(path.read_text()) | {"expires_s": 0}))
        bob.does("whoami")
    renewed = json.loads(path.read_text())
    path.write_text(json.dumps(stolen))
    assert "refresh token was already used" in bob.plasma("whoami").stderr
    path.write_text(json.dumps(renewed | {"expires_s": 0}))
    assert "the session has ended" in bob.plasma("whoami").stderr, "nobody knows which of the two was bob"


def test_pyjwt_verifies_the_tokens(ann: User, server: IamServer) -> None:
    token = ann.does("token", "show").strip()
    with urllib.request.urlopen(f"{server.url}/.well-known/jwks.json", timeout=DEADLINE_S) as answer:
        keys = jwt.PyJWKSet.from_json(answer.read().decode())
    issuer = jwt.decode(token, options={"verify_signature": False})["iss"]
    key = keys[jwt.get_unverified_header(token)["kid"]]
    assert jwt.decode(token, key, algorithms=["ES256"], audience="plasma", issuer=issuer)["sub"] == "ann"


def test_two_administrators_cannot_lock_each_other_out_at_once(ann: User, bob: User) -> None:
    ann.does("iam", "bind", "bob", "admin", "*")
    wait_until(lambda: "admin of everything" in bob.does("whoami"), "the role applies")
    with ThreadPoolExecutor() as threads:
        against_bob = threads.submit(ann.call, "DELETE", "/v1/bindings/*/bob")
        against_ann = threads.submit(bob.call, "DELETE", "/v1/bindings/*/ann")
        statuses = [against_bob.result(), against_ann.result()]
    assert sorted(statuses) in ([204, 403], [204, 409])
    left = ann if statuses[0] == 204 else bob
    left.does("iam", "bind", "ann", "admin", "*")

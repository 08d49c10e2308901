"""`plasma chainfire serve --iam` maps IAM logins to the users of the store."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from iam_server import IamServer, User

from plasmacloud.base.errors import ExitCode
from plasmacloud.chainfire.services.iam_tokens import store_user
from plasmacloud.client import Access, Client, RequestRefused, SyncClient
from support.store import STEADY_TIMERS, ChainFire
from support.wait import DEADLINE_S, wait_until

PASSWORD = "correct horse"
ROOT = ("root", "root's own")
JOBS = "/jobs/"


class Site:
    """A store with users, where the group ops may write jobs; ann administers identities, and has no right here."""

    def __init__(self, directory: Path) -> None:
        self.store = ChainFire(directory / "store", 3, ["--iam", "--bcrypt-cost", "4"], timers=STEADY_TIMERS)
        (directory / "root").write_text(ROOT[1])
        self._as_root = ("--user", "root", "--password-file", str(directory / "root"))
        self.iam = IamServer(self.store, directory, *self._as_root)
        self.ann = User(directory / "ann", self.store)
        self._directory = directory

    def start(self) -> None:
        """Set up the store and its users first, which must work before IAM has ever run."""
        self.store.start()
        with SyncClient(self.store.endpoints, timeout=DEADLINE_S) as client:
            client.auth.user_add(*ROOT)
            client.auth.user_grant_role("root", "root")
            client.auth.role_add("jobs")
            client.auth.role_grant_permission("jobs", Access.READWRITE, JOBS, prefix=True)
            client.auth.user_add("group:ops", None)
            client.auth.user_grant_role("group:ops", "jobs")
            client.auth.enable()
        self.ann.does("iam", "init", "ann", "--new-password-file", "-", *self._as_root, input=PASSWORD)
        self.iam.start()
        self.ann.log_in("ann", PASSWORD, self.iam.url)
        self.ann.does("iam", "group", "set", "ops")

    def stop(self) -> None:
        self.iam.process.stop()
        self.store.stop()

    def user(self, name: str, *groups: str) -> User:
        """Create a user and log them in, with credentials of their own."""
        self.ann.does("iam", "user", "create", name, "--new-password-file", "-", input=PASSWORD)
        for group in groups:
            self.ann.does("iam", "group", "set", group, name)
        user = User(self._directory / name, self.store)
        user.log_in(name, PASSWORD, self.iam.url)
        return user

    def root(self) -> SyncClient:
        return SyncClient(self.store.endpoints, user=ROOT, timeout=DEADLINE_S)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    site = Site(tmp_path_factory.mktemp("site"))
    try:
        site.start()
        yield site
    finally:
        site.stop()


def test_an_iam_user_maps_to_a_store_user_by_name_or_group() -> None:
    assert store_user("bob", ["ops"], {"bob", "group:ops"}) == "bob"
    assert store_user("bob", ["web", "ops"], {"group:ops", "group:web"}) == "group:ops"
    assert store_user("bob", ["ops"], {"ops", "ann"}) == "iam:bob"
    assert store_user("root", ["ops"], {"root", "group:ops"}) == "group:ops", "a name alone makes nobody root"


def test_kv_commands_use_the_iam_login(site: Site) -> None:
    bob = site.user("bob", "ops")
    assert "OK" in bob.does("kv", "put", f"{JOBS}1", "begun")
    assert "begun" in bob.does("kv", "get", f"{JOBS}1")
    refused = bob.plasma("kv", "get", "/plasmacloud/iam/", "--prefix")
    assert (refused.exit_code, "permission denied" in refused.stderr) == (ExitCode.NOT_EXECUTED, True)

    with site.root() as root:
        root.auth.user_add("bob", None)
    refused = bob.plasma("kv", "get", f"{JOBS}1")
    assert "permission denied" in refused.stderr, "the store user bob takes precedence, and has no role"
    with site.root() as root:
        root.auth.user_delete("bob")
    assert "begun" in bob.does("kv", "get", f"{JOBS}1")


def test_a_login_without_a_store_user_is_denied(site: Site) -> None:
    refused = site.ann.plasma("kv", "get", "a")
    assert (refused.exit_code, "permission denied" in refused.stderr) == (ExitCode.NOT_EXECUTED, True), refused.stderr
    stranger = User(site.ann.directory / "stranger", site.store)
    assert "user name is empty" in stranger.plasma("kv", "get", "a").stderr


def test_members_follow_new_keys_and_need_no_identity_server(site: Site) -> None:
    carol = site.user("carol", "ops")
    before = carol.does("token", "show")
    site.ann.does("token", "replace-keys")
    assert carol.does("kv", "put", f"{JOBS}2", "with a token that is renewed on the way")
    assert carol.does("token", "show") != before

    site.iam.process.kill()
    site.store.stop()
    site.store.start()
    wait_until(lambda: carol.plasma("kv", "get", f"{JOBS}2").exit_code == 0, "the store serves without IAM")
    site.iam.start()


def test_a_watch_ends_when_its_user_is_disabled(site: Site) -> None:
    dave = site.user("dave", "ops")  # for which ann has renewed her own token, if she had to
    token = json.loads((dave.directory / "plasma" / "credentials.json").read_text())["access_token"]

    async def get_token(_timeout_s: float) -> str:
        return str(token)

    async def main() -> None:
        async with (
            Client(site.store.endpoints, token=get_token, timeout=DEADLINE_S) as client,
            client.watch(JOBS, prefix=True, start_revision=1) as watch,
        ):
            await client.put(f"{JOBS}3", "seen")
            while (await anext(watch)).events[0].kv.value != b"seen":
                pass
            assert await asyncio.to_thread(site.ann.call, "POST", "/v1/users/dave/disable") == 204
            with pytest.raises(RequestRefused, match="invalid auth token"):
                await anext(watch)
            with pytest.raises(RequestRefused, match="invalid auth token"):
                await client.put(f"{JOBS}3", "not seen")

    asyncio.run(asyncio.wait_for(main(), DEADLINE_S))

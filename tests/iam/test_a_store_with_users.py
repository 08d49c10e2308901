"""IAM on ChainFire and etcd: the store permissions that a service needs, and the failover of identity servers."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
from iam_server import IamServer, User

from plasmacloud.client import Client, RequestRefused
from plasmacloud.identity import records
from plasmacloud.identity.verifier import open_verifier
from support.store import ChainFire, Etcd, Store
from support.wait import DEADLINE_S, wait_until_async

PASSWORD = "correct horse"


@pytest.fixture(params=[Etcd, ChainFire], ids=["etcd", "chainfire"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    with request.param(tmp_path) as store:
        yield store


def test_a_verifier_needs_only_the_public_records(store: Store, tmp_path: Path) -> None:
    operator = User(tmp_path / "operator", store)
    operator.does("iam", "init", "ann", "--new-password-file", "-", input=PASSWORD)
    for name in ("root", "service"):
        operator.does("chainfire", "user", "add", name, "--new-password-file", "-", input=PASSWORD)
    operator.does("chainfire", "role", "add", "identities")
    operator.does("chainfire", "role", "grant", "identities", "read", records.PUBLIC, "--prefix")
    operator.does("chainfire", "user", "grant", "service", "identities")
    operator.does("chainfire", "user", "grant", "root", "root")
    operator.does("chainfire", "auth", "enable")

    async def as_service() -> None:
        async with Client(store.endpoints, user=("service", PASSWORD)) as client:
            async with open_verifier(client) as verifier:
                assert verifier.directory.administrators() == ["ann"]
            with pytest.raises(RequestRefused, match="permission denied"):
                await client.get(records.PRIVATE, prefix=True)

    asyncio.run(as_service())


def test_a_mirror_needs_no_permission_for_the_keys_between_its_prefixes(store: Store, tmp_path: Path) -> None:
    operator = User(tmp_path / "operator", store)
    operator.does("chainfire", "role", "add", "service")
    for name in ("root", "service"):
        operator.does("chainfire", "user", "add", name, "--new-password-file", "-", input=PASSWORD)
        operator.does("chainfire", "user", "grant", name, name)
    for prefix in ("/a/", "/c/"):
        operator.does("chainfire", "role", "grant", "service", "readwrite", prefix, "--prefix")
    operator.does("chainfire", "auth", "enable")

    async def as_service() -> None:
        client = Client(store.endpoints, user=("service", PASSWORD), timeout=DEADLINE_S)
        async with client, client.mirror(["/a/", "/c/"]) as mirror:
            await client.put("/c/key")
            await wait_until_async(lambda: "/c/key" in mirror.view)
            await client.delete("/c/key")
            await wait_until_async(lambda: not mirror.view)

    asyncio.run(as_service())


def test_a_session_continues_on_another_identity_server_after_a_crash(store: Store, tmp_path: Path) -> None:
    ann = User(tmp_path / "ann", store)
    ann.does("iam", "init", "ann", "--new-password-file", "-", input=PASSWORD)
    first, second = IamServer(store, tmp_path / "first"), IamServer(store, tmp_path / "second")
    try:
        first.start()
        ann.log_in("ann", PASSWORD, first.url, second.url)
        ann.does("iam", "user", "create", "before", "--machine")
        second.start()
        first.process.kill()
        ann.does("iam", "user", "create", "after", "--machine")
        assert {user["name"] for user in ann.plasma.json("iam", "user", "list")} == {"ann", "before", "after"}
    finally:
        first.process.kill()
        second.process.kill()

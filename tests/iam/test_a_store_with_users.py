"""A service that may read the public identities, and nothing of the secrets, lets callers in."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
from iam_server import ChainFire, Etcd, Store, User

from plasmacloud.client import Client, RequestRefused
from plasmacloud.common.authorization import records
from plasmacloud.common.authorization.verifier import open_verifier

PASSWORD = "correct horse"


@pytest.fixture(params=[Etcd, ChainFire], ids=["etcd", "chainfire"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    store: Store = request.param(tmp_path)
    try:
        store.start()
        yield store
    finally:
        store.stop()


def test_the_public_records_are_enough(store: Store, tmp_path: Path) -> None:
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

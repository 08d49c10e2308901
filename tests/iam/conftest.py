"""A store with an administrator, ann, and an identity server."""

import functools
from collections.abc import Iterator
from pathlib import Path

import pytest
from iam_server import IamServer, User

from plasmacloud.iam.passwords import Passwords
from support.store import ChainFire, Etcd, Store

PASSWORD = "correct horse"


@pytest.fixture(scope="module", autouse=True)
def _cheap_first_password() -> Iterator[None]:
    """`plasma iam init` runs in this process, and its hash determines the cost of all the administrator's logins."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("plasmacloud.iam.server.Passwords", functools.partial(Passwords, memory_kib=64))
        yield


@pytest.fixture(
    scope="module",
    params=[pytest.param(Etcd, marks=pytest.mark.release("third-party")), ChainFire],
    ids=["etcd", "chainfire"],
)
def iam_store(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with request.param(tmp_path_factory.mktemp("store")) as store:
        admin = User(tmp_path_factory.mktemp("admin"), store)
        admin.does("iam", "init", "ann", "--new-password-file", "-", input=PASSWORD)
        yield store


@pytest.fixture(scope="module")
def server(iam_store: Store, tmp_path_factory: pytest.TempPathFactory) -> Iterator[IamServer]:
    server = IamServer(iam_store, tmp_path_factory.mktemp("iam"), cheap_hashes=True)
    try:
        server.start()
        yield server
    finally:
        server.process.stop()


@pytest.fixture
def ann(iam_store: Store, server: IamServer, tmp_path: Path) -> User:
    """Logged in as the administrator."""
    ann = User(tmp_path / "ann", iam_store)
    ann.log_in("ann", PASSWORD, server.url)
    return ann

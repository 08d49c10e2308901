"""The synchronous client offers the methods of the asynchronous one, with the same signatures and docstrings."""

import inspect

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.client import Client, DeadlineExceeded, DeadlineNotExecuted, NotExecuted, SyncClient

NEED_A_LOOP = {"mirror", "share_watch"}


def public(kind: type) -> set[str]:
    return {name for name in vars(kind) if not name.startswith("_")}


def test_the_sync_client_mirrors_the_async_method_signatures() -> None:
    with SyncClient("127.0.0.1:1") as client:
        for name in public(Client) - NEED_A_LOOP - {"endpoints", "close"}:
            ours, theirs = getattr(client, name), getattr(Client, name)
            assert ours.__doc__.splitlines()[0] == theirs.__doc__.splitlines()[0]
            if name not in {"scan", "watch", "snapshot", "lease", "lock"}:  # only type checkers know theirs
                assert list(inspect.signature(ours).parameters) == list(inspect.signature(theirs).parameters)[1:]


def test_endpoints_are_accepted_as_strings_and_sequences() -> None:
    for given, meant in {
        "localhost": ("localhost:2379",),
        "127.0.0.1:12": ("127.0.0.1:12",),
        "n1,n2:1, http://n3": ("n1:2379", "n2:1", "n3:2379"),
        ("n1", "n2:1"): ("n1:2379", "n2:1"),
    }.items():
        with SyncClient(given) as client:
            assert client.endpoints == meant
    with pytest.raises(ConfigError):
        SyncClient("")


def test_deadline_exceeded_is_a_timeout_error() -> None:
    """Programs can catch it with the built-in TimeoutError."""
    with SyncClient("127.0.0.1:1", timeout=1e-9) as client, pytest.raises(TimeoutError) as late:
        client.get("a")
    assert isinstance(late.value, DeadlineExceeded)
    assert isinstance(late.value, NotExecuted)
    error = DeadlineNotExecuted("too late", hint="wait")
    assert (str(error), error.hint, error.attempts) == ("too late", "wait", ())

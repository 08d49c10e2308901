"""The outcome of an IAM change when the store's response is lost."""

import asyncio

import msgspec
import pytest

from plasmacloud.client import KeyValue, OutcomeUnknown, Txn
from plasmacloud.client.errors import ClientError, Unavailable
from plasmacloud.client.types import Header, RangeResult, TxnResult
from plasmacloud.iam.changes import write_once
from plasmacloud.identity.records import Change

OURS = Change(id="ours", number=7, by="ann", what="put project shop", at_s=0.0)
THEIRS = Change(id="theirs", number=7, by="bob", what="put project bank", at_s=0.0)
HEADER = Header(1, 1, 9, 1)
LOST, AWAY = OutcomeUnknown("no answer in time"), Unavailable("there is no leader")


class Store:
    """A store with scripted responses to transactions. ``logged`` is entry 7 of the change log."""

    def __init__(self, *answers: bool | ClientError, logged: Change | None = None) -> None:
        self.answers = [*answers]
        self.logged = logged

    async def txn(self, txn: Txn) -> TxnResult:
        answer = self.answers.pop(0)
        if isinstance(answer, ClientError):
            raise answer
        return TxnResult(HEADER, answer, ())

    async def get(self, key: str) -> RangeResult:
        assert key.endswith("/000000000007")
        found = [KeyValue(key.encode(), msgspec.json.encode(self.logged), 9, 9, 1, 0)] if self.logged else []
        return RangeResult(HEADER, tuple(found), len(found), False)


def written(store: Store) -> bool:
    return asyncio.run(write_once(store, Txn(), OURS))  # type: ignore[arg-type]


def test_a_definite_store_response_decides_the_outcome_of_a_change() -> None:
    assert written(Store(True))
    assert not written(Store(False))
    with pytest.raises(Unavailable):
        written(Store(AWAY))


def test_after_a_lost_response_the_change_log_decides_the_outcome() -> None:
    assert written(Store(LOST, True))
    assert written(Store(LOST, False, logged=OURS))
    assert not written(Store(LOST, False, logged=THEIRS))
    assert not written(Store(LOST, False))


def test_the_outcome_stays_unknown_if_the_retry_finds_the_store_unavailable() -> None:
    with pytest.raises(OutcomeUnknown):
        written(Store(LOST, AWAY))

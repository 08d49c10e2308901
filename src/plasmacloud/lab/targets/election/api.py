"""Client for the parts of the election server's HTTP API that the lab uses."""

from typing import TypeVar
from urllib.parse import quote

import msgspec

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, AttemptOutcome
from plasmacloud.lab.engine.http_connection import Answer, HttpLink

T = TypeVar("T")

LEADER = "leader"
LOST = "lost"
HEALTHY = "healthy"
NOT_EXECUTED = "not-executed"


class Status(msgspec.Struct, frozen=True):
    """The response of GET /v1/ha/status.

    ``epoch_number`` is the epoch of the leader that the server knows. ``epoch`` is its text form, TIMELINE.NUMBER.
    """

    node_id: str
    role: str
    leader_id: str = ""
    epoch: str | None = None
    epoch_number: int | None = None
    quorum_health: str = ""
    write_ready: bool = False

    @property
    def leads(self) -> bool:
        return self.role == LEADER


class Quorum(msgspec.Struct, frozen=True):
    """The response of GET /v1/ha/quorum, which says whether the database can safely accept writes."""

    quorum_health: str
    write_ready: bool = False
    sync_replicas: int = 0
    min_sync_replicas: int = 0


class Written(msgspec.Struct, frozen=True):
    """The acknowledgement of a fenced write. ``epoch`` has the form TIMELINE.NUMBER."""

    key: str
    value: str
    epoch: str
    version: int

    @property
    def epoch_number(self) -> int:
        return int(self.epoch.rpartition(".")[2])


class Problem(msgspec.Struct, frozen=True):
    """An RFC 9457 problem document, with the ``outcome`` extension that a writer must check."""

    title: str = ""
    detail: str = ""
    outcome: str = ""


class ServerApi:
    """A client for one election server, one call at a time. Timeouts are in seconds; failures raise `AttemptFailed`."""

    def __init__(self, host: str, port: int) -> None:
        self.link = HttpLink(host, port)

    async def status(self, *, timeout: float) -> Status:
        return _decode(await self.link.request("GET", "/v1/ha/status", timeout=timeout), Status)

    async def quorum(self, *, timeout: float) -> tuple[Quorum, bytes]:
        """Return the quorum state and the raw response body."""
        answer = await self.link.request("GET", "/v1/ha/quorum", timeout=timeout)
        return _decode(answer, Quorum), answer.body

    async def write(self, key: str, value: str, *, timeout: float) -> Written:
        """Make a write fenced by the server's epoch. On failure, the error says whether it may have been executed."""
        answer = await self.link.request("PUT", f"/v1/probe/{quote(key, safe='')}", {"value": value}, timeout=timeout)
        return _decode(answer, Written)

    async def get(self, path: str, *, timeout: float) -> Answer:
        """GET any other path and return the response regardless of its status code."""
        return await self.link.request("GET", path, timeout=timeout)

    def close(self) -> None:
        self.link.drop()


def _decode(answer: Answer, kind: type[T]) -> T:
    if not 200 <= answer.status < 300:
        problem = decode_or_none(answer.body, Problem) or Problem()
        known = AttemptOutcome.NOT_EXECUTED if problem.outcome == NOT_EXECUTED else AttemptOutcome.UNKNOWN
        said = problem.detail or problem.title or "no reason given"
        raise AttemptFailed(f"status {answer.status}: {said}", known, answered=True)
    try:
        return msgspec.json.decode(answer.body, type=kind)
    except msgspec.DecodeError as error:
        raise AttemptFailed(f"cannot parse the response: {error}", AttemptOutcome.UNKNOWN, answered=True) from error

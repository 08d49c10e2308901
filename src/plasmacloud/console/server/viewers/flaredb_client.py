"""Queries to whichever FlareDB store answers, over its Prometheus API."""

import math
from collections.abc import Callable, Mapping
from typing import Any, Final
from urllib.parse import urlencode

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.problems import FORBIDDEN, INVALID, NOT_FOUND, Problem, ProblemKind
from plasmacloud.base.tls import ClientTls
from plasmacloud.common.http_api.http_client import fetch, parse_url
from plasmacloud.flaredb.records import RegionMap

UNAVAILABLE: Final = ProblemKind("metrics-unavailable", 503, "FlareDB does not answer")
_ANSWER_S: Final = 15.0
_MAX_ANSWER_BYTES: Final = 16 << 20
_POINTS: Final = 360
_MIN_STEP_S: Final = 15
_REFUSALS: Final = {400: INVALID, 401: FORBIDDEN, 403: FORBIDDEN, 404: NOT_FOUND, 422: INVALID}


class Series(msgspec.Struct, frozen=True):
    """One series of a range query."""

    metric: dict[str, str]
    values: list[tuple[float, str]] = []

    def by_time(self) -> dict[int, float]:
        """Return the finite values by their time in whole seconds."""
        return {round(at_s): value for at_s, text in self.values if math.isfinite(value := float(text))}


def times_of(now_s: float, range_s: int) -> range:
    """Return the evaluation times of a range query. They are multiples of the step, so that refreshes agree."""
    step_s = max(_MIN_STEP_S, range_s // _POINTS)
    end_s = int(now_s) // step_s * step_s
    return range(end_s - range_s, end_s + 1, step_s)


class FlareDb:
    """A client of the stores in ``regions``. It presents the console's certificate. Methods raise `Problem`."""

    def __init__(self, regions: Callable[[], RegionMap], tls: ClientTls | None) -> None:
        self._regions = regions
        self._tls = tls

    @property
    def tenants(self) -> list[str]:
        return sorted(self._regions().tenants)

    async def query_range(self, tenant: str, query: str, times: range, authorization: str = "") -> list[Series]:
        """Evaluate a PromQL query at the given times."""
        asked = {"query": query, "start": times[0], "end": times[-1], "step": times.step}
        data = await self.ask(tenant, "/api/v1/query_range", asked, authorization)
        return msgspec.convert(data["result"], list[Series])

    async def ask(self, tenant: str, path: str, form: Mapping[str, object], authorization: str = "") -> Any:
        """Return the ``data`` of a response. ``authorization`` is the user's header, for stores that check IAM."""
        headers = {"content-type": "application/x-www-form-urlencoded", "x-scope-orgid": tenant}
        headers |= {"authorization": authorization} if authorization else {}
        why = "no FlareDB store is running"
        for store in [each for each in self._regions().stores.values() if each.url]:
            try:
                answer = await fetch(
                    "POST",
                    parse_url(store.url).below(path),
                    body=urlencode(form).encode(),
                    headers=headers,
                    timeout_s=_ANSWER_S,
                    tls=None if self._tls is None else self._tls.context,
                    max_answer_bytes=_MAX_ANSWER_BYTES,
                )
                said = msgspec.json.decode(answer.body, type=dict[str, Any])
            except (PlasmaError, msgspec.DecodeError) as error:
                why = f"{store.name}: {error}"
                continue
            if answer.status == 200:
                return said["data"]
            why = str(said.get("error", answer.status))
            if answer.status in _REFUSALS:
                raise Problem(_REFUSALS[answer.status], why)
        raise Problem(UNAVAILABLE, why, hint="see `plasma flaredb status`")

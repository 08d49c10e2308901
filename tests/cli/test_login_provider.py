"""The CLI's side of OpenID logins: callback validation, and polling in the device flow."""

import asyncio
from typing import Any

import pytest

from plasmacloud.iam.client import provider_login
from plasmacloud.iam.client.errors import NotLoggedIn, Refused, Unanswered
from plasmacloud.iam.client.provider_login import Secrets, check_answer, log_in_by_device, read_answer

ISSUER = "https://login.example"
PAGE = {"issuer": ISSUER, "issuer_in_response": True}


def test_the_pkce_challenge_matches_the_example_in_rfc_7636() -> None:
    """The values are from appendix B."""
    verifier = "dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk"
    assert Secrets("", "", verifier).challenge == "E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM"


def test_a_callback_with_a_wrong_state_or_repeated_parameters_is_ignored() -> None:
    assert read_answer("/callback?code=c&state=s", "s") == {"code": "c", "state": "s"}
    for other in (
        "/callback",
        "/callback?code=c",
        "/callback?code=c&state=t",
        "/favicon.ico?state=s",
        "/callback?state=ß",
    ):
        assert read_answer(other, "s") is None
    assert read_answer("/callback?code=c&code=d&state=s", "s") is None, "nothing comes twice (RFC 6749, 3.1)"


def test_a_callback_from_another_issuer_is_refused() -> None:
    """RFC 9207, 2.4."""
    assert check_answer({"code": "c", "iss": ISSUER}, PAGE) == "c"
    assert check_answer({"code": "c"}, PAGE | {"issuer_in_response": False}) == "c"
    for answer, promised in (({"code": "c"}, True), ({"code": "c", "iss": "https://other.example"}, False)):
        with pytest.raises(NotLoggedIn, match="not from"):
            check_answer(answer, PAGE | {"issuer_in_response": promised})


def test_control_characters_in_a_provider_error_are_escaped() -> None:
    answer = {"error": "access_denied", "error_description": "No \x1b[31mway", "iss": ISSUER}
    with pytest.raises(NotLoggedIn, match=r"No \\x1b\[31mway"):
        check_answer(answer, PAGE)


def refused(kind: str) -> Refused:
    return Refused("iam", 400, {"type": f"urn:plasma:problem:{kind}"})


def test_the_device_flow_polls_more_slowly_after_slow_down(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each `slow_down` adds five seconds to the interval (RFC 8628, 3.5)."""
    pauses = []
    pending, slower = refused("authorization-pending"), refused("slow-down")
    lost = Unanswered("", unknown=True)
    answers: list[Any] = [pending, slower, lost, slower, {"access_token": "t"}]

    async def sleep(seconds: float) -> None:
        pauses.append(seconds)

    async def ask(what: str, _body: object) -> Any:
        if what == "device-authorization":
            page = {"verification_uri": ISSUER, "user_code": "WDJB-MJHT"}
            return {"device_code": "d", "interval": 2, "expires_in": 600, **page}
        answer = answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer

    monkeypatch.setattr(provider_login.asyncio, "sleep", sleep)
    assert asyncio.run(log_in_by_device(ask, 60, print)) == {"access_token": "t"}
    assert pauses == [2, 2, 7, 7, 12]
    answers[:] = [refused("unauthenticated")]
    with pytest.raises(Refused):
        asyncio.run(log_in_by_device(ask, 60, print))

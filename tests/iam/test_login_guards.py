"""Each condition of a sign-in link, a refresh or an enrolment is sufficient to refuse it."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from plasmacloud.client import value
from plasmacloud.client.errors import Unavailable
from plasmacloud.common.authorization import records
from plasmacloud.common.authorization.secret_tokens import LINK, REFRESH, make_token
from plasmacloud.iam.plans import IamError, LoginRefused
from plasmacloud.iam.second_factors import SecondFactors
from plasmacloud.iam.sessions import Sessions
from plasmacloud.iam.sign_in_links import redeem

ANN = records.USERS + "ann"


def client_with(stored, *, loses_race=False):
    """Return a client of these records. If it ``loses_race``, they all change between a read and a transaction."""
    values = {key: msgspec.json.encode(record) for key, record in stored.items()}

    def get(key):
        found = SimpleNamespace(key=key, value=values[key], mod_revision=1)
        return SimpleNamespace(first=found, kvs=[found])

    def commit(txn):
        is_conditional = any((value(key) == old) in txn.compares for key, old in values.items())
        return SimpleNamespace(succeeded=not (loses_race and is_conditional))

    return AsyncMock(**{"get.side_effect": get, "txn.side_effect": commit})


def ann(epoch="first", **fields):
    return records.User(name="ann", epoch=epoch, **fields)


@pytest.mark.parametrize("fault", [{"secret": "other"}, {"epoch": "second"}, {"now_s": 10}, {"loses_race": True}])
def test_a_wrong_revoked_expired_or_concurrently_used_link_is_refused(fault):
    def sign_in(secret="own", epoch="first", now_s=9, loses_race=False):
        token = make_token(LINK)
        link = records.SignInLink(user="ann", epoch="first", digest=token.digest, expires_s=10)
        client = client_with({records.SIGN_IN_LINKS + token.id: link, ANN: ann(epoch)}, loses_race=loses_race)
        return asyncio.run(redeem(client, str(token if secret == "own" else make_token(LINK, token.id)), now_s))

    assert sign_in() == "ann"
    with pytest.raises(LoginRefused):
        sign_in(**fault)


def sessions_of(user, client):
    sessions = Sessions(client, Mock())
    sessions._read = AsyncMock(return_value={ANN: msgspec.json.encode(user)})
    sessions._sign = AsyncMock()
    return sessions


@pytest.mark.parametrize(
    ("fields", "error"), [({"disabled": True}, "has ended"), ({"epoch": "second"}, "has ended"), ({}, "concurrently")]
)
def test_a_refresh_is_refused_if_the_user_or_the_session_has_changed(fields, error):
    token = make_token(REFRESH)
    session = records.Session(user="ann", epoch="first", digest=token.digest, rotated_s=0)
    client = client_with({records.SESSIONS + token.id: session}, loses_race=not fields)
    with pytest.raises(LoginRefused, match=error):
        asyncio.run(sessions_of(ann(**fields), client).refresh(str(token)))


@pytest.mark.parametrize(("field", "error"), [("disabled", "is disabled"), ("machine", "service account")])
def test_no_session_begins_for_a_disabled_user_or_a_service_account(field, error):
    with pytest.raises(LoginRefused, match=error):
        asyncio.run(sessions_of(ann(**{field: True}), AsyncMock()).begin("ann", 60))


def test_a_logout_deletes_the_session_even_if_the_revocation_cannot_be_stored():
    token, client = make_token(REFRESH), AsyncMock(**{"put.side_effect": Unavailable("injected")})
    with pytest.raises(Unavailable):
        asyncio.run(sessions_of(ann(), client).log_out(str(token)))
    client.delete.assert_awaited_once_with(records.SESSIONS + token.id)


def test_a_new_enrolment_does_not_replace_a_confirmed_second_factor():
    client = client_with({records.SECOND_FACTORS + "ann": records.SecondFactor(secret="A", confirmed=True)})
    with pytest.raises(IamError, match="already has a second factor"):
        asyncio.run(SecondFactors(client, Mock()).begin("ann"))

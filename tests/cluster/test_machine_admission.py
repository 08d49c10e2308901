"""Admission of joining machines: each refusal has a hint, and a join request can be repeated."""

from typing import Any

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.cluster.join.admission import ALL_ROLES, PROTOCOL, STORE, USUAL_ROLES, JoinRequest, Refused, decide
from plasmacloud.cluster.join.token import JoinToken, decode_token, encode_token, name_of, new_secret
from plasmacloud.cluster.records import MachineRecord, TokenRecord

NOW_S = 1_000_000.0
NEW = TokenRecord()


def request(**changes: Any) -> JoinRequest:
    said: dict[str, Any] = {
        "protocol": PROTOCOL,
        "secret": "00" * 16,
        "name": "n4",
        "address": "10.0.0.4",
        "ports": (7350,),
        "proof": "",
        "now_s": NOW_S,
        "request": "",
    }
    return JoinRequest(**{**said, **changes})


def machine(number: int, *roles: str) -> MachineRecord:
    return MachineRecord(name=f"n{number}", address=f"10.0.0.{number}", key=f"key{number}", roles=roles)


def admit(
    asked: JoinRequest, *machines: MachineRecord, token: TokenRecord | None = NEW, key: str = "key4"
) -> MachineRecord:
    known = {each.name: each for each in machines}
    return decide(asked, key=key, token=token, machines=known, members=["n1", "old"], now_s=NOW_S)


def test_the_first_three_machines_get_the_store_role() -> None:
    stores = [machine(number, STORE, *USUAL_ROLES) for number in (1, 2, 3)]
    assert admit(request(), *stores[:2]).roles == ALL_ROLES
    assert admit(request(), *stores).roles == USUAL_ROLES
    assert admit(request(roles=("host",)), *stores).roles == ("host",)


def test_a_repeated_join_request_gets_the_same_answer() -> None:
    before = machine(4, "host")
    used = TokenRecord(name="n4", key="key4")
    assert admit(request(), before, token=used) == before
    assert admit(request(), before) == before  # with another token


@pytest.mark.parametrize(
    ("asked", "others", "token", "message"),
    [
        (request(), [], None, "has expired or is unknown"),
        (request(), [], TokenRecord(name="n2", key="key2"), "already used by n2"),
        (request(now_s=NOW_S + 300), [], NEW, "clock of n4 is 5m00s ahead"),
        (request(now_s=NOW_S - 61), [], NEW, "clock of n4 is 1m01s behind"),
        (request(name="n1"), [machine(1)], NEW, "machine n1 already exists, at 10.0.0.1"),
        (request(address="10.0.0.1"), [machine(1)], NEW, "10.0.0.1 is the address of n1"),
        (request(name="old"), [], NEW, "the store already has a member named old"),
        (request(protocol=99), [], NEW, "an incompatible PlasmaCloud release"),
    ],
)
def test_an_invalid_join_request_is_refused_with_its_reason(
    asked: JoinRequest, others: list[MachineRecord], token: TokenRecord | None, message: str
) -> None:
    with pytest.raises(Refused, match=message) as caught:
        admit(asked, *others, token=token)
    assert caught.value.hint


def test_a_join_token_is_one_word_and_detects_corruption() -> None:
    token = JoinToken(("10.0.0.1:7350", "[fd00::1]:7350"), new_secret(), b"f" * 32, 1_800_000_000)
    word = encode_token(token)
    assert decode_token(f" {word[:40]}\n{word[40:]} ") == token
    assert token.secret.hex() not in f"{token}{word}"
    assert token.until == "2027-01-15 08:00 UTC"
    for damaged in (word[:-1], word.swapcase(), word + "A", "plasma1.", "hello", ""):
        with pytest.raises(ConfigError):
            decode_token(damaged)
    assert len(name_of(token.secret)) == 64


@pytest.mark.parametrize(("zone", "roles"), [("a", USUAL_ROLES), ("b", ALL_ROLES), ("", ALL_ROLES)])
def test_a_zone_gets_only_one_store_member_by_default(zone, roles):
    known = {"machines": {"n1": machine(1, STORE)}, "members": ["n1"], "zones": {"n1": "a"}}
    assert decide(request(zone=zone), key="key4", token=NEW, now_s=NOW_S, **known).roles == roles


def test_a_witness_runs_no_vms_and_stays_a_witness_when_it_retries():
    witness = admit(request(witness=True))
    assert (witness.roles, witness.witness) == ((STORE,), True)
    assert admit(request(), witness) == witness
    with pytest.raises(Refused, match="a witness cannot have the roles store,host"):
        admit(request(witness=True, roles=(STORE, "host")))

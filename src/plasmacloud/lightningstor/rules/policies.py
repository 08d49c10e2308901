"""Access policies in the AWS policy language, which MinIO also uses. A deny wins, and the default is to deny.

`policy_checks` validates a policy before it is stored.
"""

import functools
import ipaddress
import operator
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Final, Literal

import msgspec

from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.rules import acl
from plasmacloud.lightningstor.rules.values import is_like, read_time

ARN: Final = "arn:aws:s3:::"
_PRINCIPAL: Final = re.compile(r".*:user/(.*)|arn:aws:iam::([^:]+):root")
Names = str | list[str] | None
Scalar = str | bool | int | float
Principal = Literal["*"] | dict[Literal["AWS"], str | list[str]] | None
Facts = Mapping[str, str | list[str]]
"""A request's values by condition key, in lower case except for the name of a tag."""


def _allow(*actions: str, **more: object) -> str:
    statement = {"Effect": "Allow", "Action": actions, "Resource": f"{ARN}*", **more}
    return msgspec.json.encode({"Statement": [statement]}).decode()


CANNED: Final = {
    "own": _allow("s3:*", Condition={"StringEquals": {"s3:ResourceAccount": "${aws:username}"}}),
    "readonly": _allow("s3:GetBucketLocation", "s3:GetObject"),
    "writeonly": _allow("s3:PutObject"),
    "readwrite": _allow("s3:*"),
}
"""The built-in policies. ``own`` allows creating buckets and full access to them; the others match MinIO's."""
HEADER_KEYS: Final = (
    "x-amz-acl",
    "x-amz-content-sha256",
    "x-amz-copy-source",
    "x-amz-metadata-directive",
    "x-amz-server-side-encryption",
    "x-amz-storage-class",
    "if-match",
    "if-none-match",
    *acl.HEADERS,
    "x-amz-object-ownership",
    "x-amz-server-side-encryption-aws-kms-key-id",
    "x-amz-server-side-encryption-customer-algorithm",
)
QUERY_KEYS: Final = ("prefix", "delimiter", "max-keys", "versionId")
CONDITION_KEYS: Final = {
    *(f"s3:{name.lower()}" for name in (*HEADER_KEYS, *QUERY_KEYS, "resourceaccount")),
    *(f"aws:{name}" for name in ("username", "sourceip", "securetransport", "referer", "useragent", "currenttime")),
    *(f"s3:{name}" for name in ("authtype", "signatureversion", "signatureage", "requestobjecttagkeys")),
    *(f"s3:object-lock-{name}" for name in ("mode", "retain-until-date", "remaining-retention-days", "legal-hold")),
    *(f"aws:{name}" for name in ("userid", "principalarn", "principaltype", "epochtime")),
}
TAG_KEYS: Final = ("s3:existingobjecttag/", "s3:requestobjecttag/")
VARIABLES: Final = ("aws:username", "aws:userid")
_ORDER: Final = {
    "Equals": operator.eq,
    "LessThan": operator.lt,
    "LessThanEquals": operator.le,
    "GreaterThan": operator.gt,
    "GreaterThanEquals": operator.ge,
}


def _ordered(read: Callable[[str], float], compare: Callable[[float, float], bool]) -> Callable[[str, str], bool]:
    return lambda found, wanted: compare(read(found), read(wanted))


CONDITION_TESTS: Final[Mapping[str, Callable[[str, str], bool]]] = {
    "StringEquals": operator.eq,
    "StringEqualsIgnoreCase": lambda found, wanted: found.lower() == wanted.lower(),
    "StringLike": is_like,
    "ArnEquals": is_like,
    "ArnLike": is_like,
    "Bool": lambda found, wanted: found == wanted.lower(),
    "IpAddress": lambda found, wanted: ipaddress.ip_address(found) in ipaddress.ip_network(wanted, strict=False),
    **{f"Numeric{name}": _ordered(float, test) for name, test in _ORDER.items()},
    **{f"Date{name}": _ordered(lambda text: read_time(text, "a date"), test) for name, test in _ORDER.items()},
}


class PolicyStatement(msgspec.Struct, frozen=True, rename="pascal", forbid_unknown_fields=True):
    """One statement of a policy document."""

    effect: Literal["Allow", "Deny"]
    sid: str = ""
    principal: Principal = None
    not_principal: Principal = None
    action: Names = None
    not_action: Names = None
    resource: Names = None
    not_resource: Names = None
    condition: dict[str, dict[str, Scalar | list[Scalar]]] = {}


class _Document(msgspec.Struct, rename="pascal"):
    statement: PolicyStatement | list[PolicyStatement]


@functools.lru_cache(maxsize=256)
def statements_of(text: str) -> list[PolicyStatement]:
    found = msgspec.json.decode(text, type=_Document).statement
    return found if isinstance(found, list) else [found]


def principal_arn(user: str) -> str:
    return f"arn:aws:iam:::user/{user}"


def evaluate(texts: Iterable[str], user: str, action: str, resource: str, facts: Callable[[], Facts]) -> str:
    """Evaluate policies, and return ``Deny``, ``Allow``, or "" if no statement applies.

    An empty ``user`` is anonymous.
    """
    effect, action = "", f"s3:{action.lower()}"
    for statement in (each for text in texts for each in statements_of(text)):
        if (
            _is_about(statement, user)
            and _covers(statement.action, statement.not_action, lambda each: is_like(action, each.lower()))
            and _covers(statement.resource, statement.not_resource, lambda each: is_like(resource, _filled(each, user)))
            and all(_holds(name, tests, facts(), user) for name, tests in statement.condition.items())
        ):
            if statement.effect == "Deny":
                return "Deny"
            effect = "Allow"
    return effect


def is_public(text: str) -> bool:
    """Return whether a policy allows something to everybody. As in S3, a fixed network or user makes it private."""
    return any(
        each.effect == "Allow" and _is_about(each, "") and not _is_confined(each) for each in statements_of(text)
    )


def _is_confined(statement: PolicyStatement) -> bool:
    for name, tests in statement.condition.items():
        for key, wanted in tests.items():
            values = as_list(wanted)
            if (name, key.lower()) == ("IpAddress", "aws:sourceip"):
                networks = [ipaddress.ip_network(each, strict=False) for each in values]
                if all(each.prefixlen >= (8 if each.version == 4 else 32) for each in networks):
                    return True
            elif (
                name in ("StringEquals", "StringLike", "ArnEquals", "ArnLike")
                and key.lower() in (*VARIABLES, "aws:principalarn")
                and not re.search(r"[*?$]", "".join(values))
            ):
                return True
    return False


def principal_names(statement: PolicyStatement) -> list[str]:
    """Return the users in Principal or NotPrincipal, with ``*`` for everybody. As STS reports, each is an account."""
    principal = statement.principal if statement.not_principal is None else statement.not_principal
    if not isinstance(principal, dict):
        return ["*"]
    return [
        (found[1] or found[2] or "") if (found := _PRINCIPAL.fullmatch(each)) else each
        for each in as_list(principal.get("AWS"))
    ]


def _is_about(statement: PolicyStatement, user: str) -> bool:
    names = principal_names(statement)
    return ("*" in names or (bool(user) and user in names)) != (statement.not_principal is not None)


def _covers(these: Names, all_but: Names, fits: Callable[[str], bool]) -> bool:
    return any(map(fits, as_list(these))) if all_but is None else not any(map(fits, as_list(all_but)))


def _holds(name: str, tests: Mapping[str, object], facts: Facts, user: str) -> bool:
    for_all = _is_for_all(name)
    for key, wanted in tests.items():
        kind, slash, tag = key.partition("/")
        found, values = facts.get(kind.lower() + slash + tag), [_filled(each, user) for each in as_list(wanted)]
        if name == "Null":
            holds = str(found is None).lower() in map(str.lower, values)
        elif found is None:
            holds = not needs_value(name)
        else:
            try:
                fits = [
                    any(CONDITION_TESTS[plain_operator(name)](each, value) for value in values)
                    for each in as_list(found)
                ]
                holds = (all if for_all else any)(fit != ("Not" in name) for fit in fits)
            except ValueError:
                raise S3Error("InvalidArgument", f"{key} cannot be evaluated with {name}") from None
        if not holds:
            return False
    return True


def needs_value(name: str) -> bool:
    """Return whether a condition operator fails for a request that lacks the key."""
    return not (name == "Null" or name.endswith("IfExists") or _is_for_all(name))


def _is_for_all(name: str) -> bool:
    return name.startswith("ForAllValues:") or (":" not in name and "Not" in name)


def plain_operator(name: str) -> str:
    """Return a condition operator without its negation and modifiers."""
    return (
        name.removeprefix("ForAllValues:").removeprefix("ForAnyValue:").removesuffix("IfExists").replace("Not", "", 1)
    )


def _filled(text: str, user: str) -> str:
    """Substitute the user name. An anonymous user becomes NUL, which no key contains."""
    return text.replace("${aws:username}", user or "\0").replace("${aws:userid}", user or "\0")


def as_list(given: object) -> list[str]:
    return [] if given is None else [str(each) for each in (given if isinstance(given, list) else [given])]

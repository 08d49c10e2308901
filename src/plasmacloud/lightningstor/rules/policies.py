"""Access policies in the AWS policy language, which MinIO also uses. A deny wins, and the default is to deny.

A policy with an unsupported condition is rejected when it is stored.
"""

import functools
import ipaddress
import operator
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Final, Literal

import msgspec

from plasmacloud.base.files.documents import load_json
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.rules import acl
from plasmacloud.lightningstor.rules.values import is_like, read_time

ARN: Final = "arn:aws:s3:::"
_MOST_CHARS: Final = 20 << 10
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
_KEYS: Final = {
    *(f"s3:{name.lower()}" for name in (*HEADER_KEYS, *QUERY_KEYS, "resourceaccount")),
    *(f"aws:{name}" for name in ("username", "sourceip", "securetransport", "referer", "useragent", "currenttime")),
    *(f"s3:{name}" for name in ("authtype", "signatureversion", "signatureage", "requestobjecttagkeys")),
    *(f"s3:object-lock-{name}" for name in ("mode", "retain-until-date", "remaining-retention-days", "legal-hold")),
    *(f"aws:{name}" for name in ("userid", "principalarn", "principaltype", "epochtime")),
}
_TAG_KEYS: Final = ("s3:existingobjecttag/", "s3:requestobjecttag/")
_VARIABLES: Final = ("aws:username", "aws:userid")
_ORDER: Final = {
    "Equals": operator.eq,
    "LessThan": operator.lt,
    "LessThanEquals": operator.le,
    "GreaterThan": operator.gt,
    "GreaterThanEquals": operator.ge,
}


def _ordered(read: Callable[[str], float], compare: Callable[[float, float], bool]) -> Callable[[str, str], bool]:
    return lambda found, wanted: compare(read(found), read(wanted))


_TESTS: Final[Mapping[str, Callable[[str, str], bool]]] = {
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
def _statements(text: str) -> list[PolicyStatement]:
    found = msgspec.json.decode(text, type=_Document).statement
    return found if isinstance(found, list) else [found]


def check_policy(text: str, *, of_bucket: bool) -> None:
    """Raise `S3Error` if a policy is invalid. A bucket policy needs a Principal; a key's policy must have none."""
    try:
        if len(text) > _MOST_CHARS:
            raise ValueError("it is longer than 20 KiB")
        if unknown := set(re.findall(r"\$\{([^}]*)\}", text)) - {*_VARIABLES}:
            raise ValueError(f"unsupported variable {min(unknown)}; only {' and '.join(_VARIABLES)} are supported")
        load_json(text)  # refuses a repeated key, of which only the last would count
        for statement in _statements(text):
            _check_statement(statement, of_bucket=of_bucket)
    except (ValueError, msgspec.MsgspecError, S3Error, RecursionError) as error:
        raise S3Error("MalformedPolicy", f"invalid policy: {error}") from None


def principal_arn(user: str) -> str:
    return f"arn:aws:iam:::user/{user}"


def _check_statement(statement: PolicyStatement, *, of_bucket: bool) -> None:
    if statement.not_principal is not None and (statement.effect == "Allow" or statement.principal is not None):
        raise ValueError("NotPrincipal needs the Effect Deny, and excludes Principal")
    if (statement.principal is None and statement.not_principal is None) == of_bucket:
        raise ValueError("Principal is required in bucket policies and not allowed in user policies")
    if (statement.action is None) == (statement.not_action is None):
        raise ValueError("a statement needs either Action or NotAction")
    resources = _all(statement.resource) + _all(statement.not_resource)
    of_others = statement.action and all(each.startswith(("admin:", "kms:")) for each in _all(statement.action))
    if not (resources or of_others) or not all(each == "*" or each.startswith(ARN) for each in resources):
        raise ValueError(f"a statement needs a Resource that begins with {ARN}")
    for name, tests in statement.condition.items():
        if name != "Null" and _plain(name) not in _TESTS:
            raise ValueError(f"unsupported condition operator {name}")
        for key, wanted in tests.items():
            if key.lower() not in _KEYS and not key.lower().startswith(_TAG_KEYS):
                raise ValueError(f"unsupported condition key {key}")
            for value in _all(wanted) if name != "Null" else ():
                _TESTS[_plain(name)](value.partition("/")[0], value)


def evaluate(texts: Iterable[str], user: str, action: str, resource: str, facts: Callable[[], Facts]) -> str:
    """Evaluate policies, and return ``Deny``, ``Allow``, or "" if no statement applies.

    An empty ``user`` is anonymous.
    """
    effect, action = "", f"s3:{action.lower()}"
    for statement in (each for text in texts for each in _statements(text)):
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
    """Return whether a policy grants anything to anonymous users."""
    return any(each.effect == "Allow" and _is_about(each, "") for each in _statements(text))


def _is_about(statement: PolicyStatement, user: str) -> bool:
    principal, negated = statement.not_principal or statement.principal, statement.not_principal is not None
    if not isinstance(principal, dict):
        return not negated
    names = [each.rpartition(":user/")[2] for each in _all(principal.get("AWS"))]
    return ("*" in names or (bool(user) and user in names)) != negated


def _covers(these: Names, all_but: Names, fits: Callable[[str], bool]) -> bool:
    return any(map(fits, _all(these))) if all_but is None else not any(map(fits, _all(all_but)))


def _holds(name: str, tests: Mapping[str, object], facts: Facts, user: str) -> bool:
    for_all = name.startswith("ForAllValues:") or (":" not in name and "Not" in name)
    for key, wanted in tests.items():
        kind, slash, tag = key.partition("/")
        found, values = facts.get(kind.lower() + slash + tag), [_filled(each, user) for each in _all(wanted)]
        if name == "Null":
            holds = str(found is None).lower() in map(str.lower, values)
        elif found is None:
            holds = name.endswith("IfExists") or for_all
        else:
            try:
                fits = [any(_TESTS[_plain(name)](each, value) for value in values) for each in _all(found)]
                holds = (all if for_all else any)(fit != ("Not" in name) for fit in fits)
            except ValueError:
                raise S3Error("InvalidArgument", f"{key} cannot be evaluated with {name}") from None
        if not holds:
            return False
    return True


def _plain(name: str) -> str:
    return (
        name.removeprefix("ForAllValues:").removeprefix("ForAnyValue:").removesuffix("IfExists").replace("Not", "", 1)
    )


def _filled(text: str, user: str) -> str:
    """Substitute the user name. An anonymous user becomes NUL, which no key contains."""
    return text.replace("${aws:username}", user or "\0").replace("${aws:userid}", user or "\0")


def _all(given: object) -> list[str]:
    return [] if given is None else [str(each) for each in (given if isinstance(given, list) else [given])]

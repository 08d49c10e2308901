"""Validates a policy before it is stored. Policies that are already stored are never validated again.

A statement must be able to match some request. Where a slip would leave access open, which is in a Deny and in the
exceptions ``NotAction`` and ``NotResource``, this holds for every single entry. An Allow may have further entries, as
policies that were written for Amazon S3 often do.
"""

import re
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from plasmacloud.base.files.documents import load_json
from plasmacloud.identity.records import BadName, check_name
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.rules.actions import ACTIONS, LISTINGS, UNUSED, Target
from plasmacloud.lightningstor.rules.policies import (
    ARN,
    CONDITION_KEYS,
    CONDITION_TESTS,
    TAG_KEYS,
    VARIABLES,
    PolicyStatement,
    as_list,
    needs_value,
    plain_operator,
    principal_names,
    statements_of,
)
from plasmacloud.lightningstor.rules.values import is_like

_MOST_CHARS: Final = 20 << 10
_OF_MINIO: Final = ("admin:", "kms:")
"""The prefixes of MinIO's administrative actions, which nobody can perform here."""
_VARIABLE: Final = re.compile(r"\$\{([^}]*)\}")
_BUCKET_PATTERN: Final = re.compile(r"[a-z0-9.*?-]+")
_AWS_ACCOUNT: Final = re.compile(r"[0-9]{12}")
_WITHOUT_EXISTING_TAGS: Final = ("PutObject", "DeleteObject", "AbortMultipartUpload", "ListMultipartUploadParts")


def check_policy(text: str, bucket: str | None = None) -> None:
    """Raise `S3Error` if the policy of a bucket, or else that of a key or session, is invalid or can have no effect."""
    try:
        if len(text) > _MOST_CHARS:
            raise ValueError("it is longer than 20 KiB")
        if unknown := set(_VARIABLE.findall(text)) - {*VARIABLES}:
            raise ValueError(f"unsupported variable {min(unknown)}; only {' and '.join(VARIABLES)} are supported")
        load_json(text)  # refuses a repeated key, of which only the last would count
        for statement in statements_of(text):
            _check_principals(statement, bucket)
            _check_conditions(statement)
            _check_scope(statement, bucket)
    except (ValueError, msgspec.MsgspecError, S3Error, RecursionError) as error:
        raise S3Error("MalformedPolicy", f"invalid policy: {error}") from None


def denied_users(text: str) -> set[str]:
    """Return the users that the Deny statements of a valid policy name. The caller checks that they exist."""
    return {name for each in statements_of(text) if each.effect == "Deny" for name in principal_names(each)} - {"*"}


def _check_principals(statement: PolicyStatement, bucket: str | None) -> None:
    if statement.not_principal is not None and (statement.effect == "Allow" or statement.principal is not None):
        raise ValueError("NotPrincipal needs the Effect Deny, and excludes Principal")
    if (statement.principal is None and statement.not_principal is None) != (bucket is None):
        raise ValueError("Principal is required in bucket policies and not allowed in user policies")
    names = principal_names(statement)
    if not names or ("*" in names and statement.not_principal is not None):
        raise ValueError("a statement applies to no principal")
    for name in set(names) - {"*"}:
        try:
            is_user = not _AWS_ACCOUNT.fullmatch(check_name(name, "user"))
        except BadName:
            is_user = False
        if not is_user:
            raise ValueError(f"the principal {name} is not a user; write * or arn:aws:iam:::user/NAME")


def _check_conditions(statement: PolicyStatement) -> None:
    for name, tests in statement.condition.items():
        if name != "Null" and plain_operator(name) not in CONDITION_TESTS:
            raise ValueError(f"unsupported condition operator {name}")
        for key, wanted in tests.items():
            if key.lower() not in CONDITION_KEYS and not key.lower().startswith(TAG_KEYS):
                raise ValueError(f"unsupported condition key {key}")
            if not (values := as_list(wanted)):
                raise ValueError(f"the condition on {key} has no value")
            for value in values:
                if plain_operator(name) not in ("Null", "Bool"):
                    CONDITION_TESTS[plain_operator(name)](value.partition("/")[0], value)
                elif value.lower() not in ("true", "false"):
                    raise ValueError(f"the condition {name} needs true or false, not {value}")


def _check_scope(statement: PolicyStatement, bucket: str | None) -> None:
    """Check that the actions, resources and condition keys of a statement can occur in one request."""
    if (statement.action is None) == (statement.not_action is None):
        raise ValueError("a statement needs either Action or NotAction")
    if statement.action and all(each.startswith(_OF_MINIO) for each in as_list(statement.action)):
        return
    targets = _targets(statement, bucket)
    possible = {name for name in _with_condition_keys(statement) if ACTIONS[name].target in targets}
    is_deny, excepted = statement.effect == "Deny", statement.not_action is not None
    named = set[str]()
    for pattern in as_list(statement.not_action if excepted else statement.action):
        named |= (matching := _matching(pattern, ACTIONS))
        is_known = matching or _matching(pattern, UNUSED) or pattern.startswith(_OF_MINIO)
        if not is_known and (is_deny or excepted):
            raise ValueError(f"{pattern} is not an S3 action; actions are written like s3:DeleteObject")
        if is_deny and not excepted and matching and not matching & possible:
            raise _mismatch(pattern, bucket)
    if not (actions := ACTIONS.keys() - named if excepted else named):
        raise ValueError("a statement covers no action that LightningStor has")
    if not actions & possible:
        raise _mismatch(f"s3:{min(actions)}", bucket)


def _matching(pattern: str, actions: Iterable[str]) -> set[str]:
    return {name for name in actions if is_like(f"s3:{name.lower()}", pattern.lower())}


def _mismatch(action: str, bucket: str | None) -> ValueError:
    arn = ARN + (bucket or "BUCKET")
    return ValueError(
        f"{action} does not apply to the resources and condition keys of its statement; "
        f"actions on the bucket need {arn}, and actions on objects {arn}/*"
    )


def _with_condition_keys(statement: PolicyStatement) -> set[str]:
    """Return the actions whose requests can have every key without which a condition fails."""
    actions = set(ACTIONS)
    for key in (key.lower() for name, tests in statement.condition.items() if needs_value(name) for key in tests):
        if key in ("s3:prefix", "s3:delimiter", "s3:max-keys"):
            actions &= {*LISTINGS, "ListAllMyBuckets"}
        elif key.startswith("s3:existingobjecttag/"):
            actions = {name for name in actions if ACTIONS[name].target is Target.OBJECT} - {*_WITHOUT_EXISTING_TAGS}
    return actions


def _targets(statement: PolicyStatement, bucket: str | None) -> set[Target]:
    """Return the kinds of resource that a statement can cover."""
    excepted = statement.not_resource is not None
    patterns = as_list(statement.not_resource if excepted else statement.resource)
    if excepted and statement.resource is not None:
        raise ValueError("a statement needs either Resource or NotResource")
    if not patterns or not all(each == "*" or each.startswith(ARN) for each in patterns):
        raise ValueError(f"a statement needs a Resource that begins with {ARN}")
    paths, targets = [each.removeprefix(ARN) for each in patterns], set[Target]()
    for pattern, path in zip(patterns, paths, strict=True):
        targets |= (fitting := set(_fitting(_VARIABLE.sub("*", path), bucket)))
        if not fitting and (excepted or statement.effect == "Deny"):
            raise ValueError(
                f"the resource {pattern} fits {f'nothing in the bucket {bucket}' if bucket else 'no bucket'}"
            )
    if excepted:
        targets = set() if "*" in paths else {Target.BUCKET, Target.OBJECT}
    return targets | {Target.ACCOUNT} if bucket is None and Target.BUCKET in targets else targets


def _fitting(path: str, bucket: str | None) -> Iterator[Target]:
    """Yield the kinds of resource that ``BUCKET/KEY`` with wildcards can match in this bucket, or else in any."""
    if is_like(bucket, path) if bucket else _BUCKET_PATTERN.fullmatch(path):
        yield Target.BUCKET
    fixed, star, _ = path.partition("*")  # The first star can stand for the rest of the name and the start of a key.
    if bucket:
        start = f"{bucket}/"
        fits = is_like(start[: len(fixed)], fixed[: len(start)]) and bool(star or len(fixed) > len(start))
    else:
        name, _, key = fixed.partition("/")
        fits = bool(not fixed or _BUCKET_PATTERN.fullmatch(name)) and bool(star or key)
    if fits:
        yield Target.OBJECT

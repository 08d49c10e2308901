"""The mapping of a provider's accounts to local users.

A provider can assert any name, and names change. A user is therefore tied to one issuer and, from the first login, to
one *subject* of that issuer: this pair is the only identifier that providers guarantee never to reassign (OpenID
Connect Core, section 5.7). A name alone never takes over a local user, who might be an administrator.
"""

import secrets
from collections.abc import Mapping
from typing import Any

import msgspec

from plasmacloud.iam.plans import LoginRefused, Plan
from plasmacloud.identity import records
from plasmacloud.identity.directory import Directory
from plasmacloud.identity.records import BadName, Provider, User, check_name


class ExternalUser(msgspec.Struct, frozen=True, kw_only=True):
    """An account at a provider. ``groups`` are the local groups that its group claim maps to."""

    subject: str
    name: str
    groups: frozenset[str]


def read_external_user(claims: Mapping[str, Any], provider: Provider) -> ExternalUser:
    """Extract the account from validated ID token claims. Raises `LoginRefused`."""
    name = claims.get(provider.user_claim)
    if not isinstance(name, str) or not name:
        raise LoginRefused(
            f"{provider.name} did not send the user name claim {provider.user_claim}",
            hint="choose another claim with `plasma iam provider set --user-claim`, or have the provider send it",
        )
    # Some providers send this claim as a string, and some not at all.
    if provider.user_claim == "email" and claims.get("email_verified", True) not in (True, "true"):
        raise LoginRefused(f"{provider.name} has not verified the address {name!r}")
    theirs = claims.get(provider.groups_claim, [])
    theirs = [theirs] if isinstance(theirs, str) else theirs if isinstance(theirs, list) else []
    ours = frozenset(provider.groups[each] for each in theirs if isinstance(each, str) and each in provider.groups)
    try:
        check_name(name.lower(), "user")
    except BadName as error:
        hint = "choose another claim: plasma iam provider set --user-claim"
        raise LoginRefused(f"{provider.name} sent an unusable user name: {error}", hint=hint) from None
    return ExternalUser(subject=str(claims["sub"]), name=name.lower(), groups=ours)


def plan_login(directory: Directory, provider: Provider, external: ExternalUser, now_s: float) -> tuple[str, Plan]:
    """Return the local user name and the records to write first, usually none. Raises `LoginRefused`."""
    known = next((user for user in directory.users.values() if _is_subject(user, provider, external)), None)
    user = known or _first_login(directory, provider, external, now_s)
    if user.disabled:
        raise LoginRefused(f"the user {user.name} is disabled")
    plan: Plan = {} if user is known else {records.USERS + user.name: user}
    for name in sorted(set(provider.groups.values())):
        group = directory.groups.get(name)
        if group is None or (user.name in group.members) == (name in external.groups):
            continue
        members = set(group.members) ^ {user.name}
        plan[records.GROUPS + name] = msgspec.structs.replace(group, members=tuple(sorted(members)))
    return user.name, plan


def _is_subject(user: User, provider: Provider, external: ExternalUser) -> bool:
    return (user.issuer, user.subject) == (provider.issuer, external.subject)


def _first_login(directory: Directory, provider: Provider, external: ExternalUser, now_s: float) -> User:
    name = external.name
    user = directory.users.get(name)
    if user is None:
        if not provider.make_users:
            hint = f"an administrator can create the user: plasma iam user create {name} --provider {provider.name}"
            raise LoginRefused(f"{provider.name} identifies you as {name}, but there is no such user", hint=hint)
        made = User(name=name, epoch=secrets.token_hex(8), created_s=now_s, without_password=True)
        return msgspec.structs.replace(made, issuer=provider.issuer, subject=external.subject)
    if user.machine or user.issuer != provider.issuer:
        hint = f"if this user is you, an administrator can link it: plasma iam user link {name} {provider.name}"
        raise LoginRefused(f"user {name} exists but is not linked to {provider.name}", hint=hint)
    if user.subject:
        hint = f"for the same person with a new account, relink with: plasma iam user link {name} {provider.name}"
        raise LoginRefused(f"user {name} is linked to a different account at {provider.name}", hint=hint)
    return msgspec.structs.replace(user, subject=external.subject)

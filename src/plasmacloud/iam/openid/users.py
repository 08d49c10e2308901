"""Which user somebody is whom a provider has named.

A provider can call anybody by any name, and names change. So a user belongs to one issuer, and from his first login on
to one *subject* of it: these two together are all that providers promise never to give to somebody else (OpenID Connect
Core, 5.7). A local user, an administrator perhaps, is never taken over by a name alone.
"""

import secrets
from collections.abc import Mapping
from typing import Any

import msgspec

from plasmacloud.common.authorization import records
from plasmacloud.common.authorization.directory import Directory
from plasmacloud.common.authorization.records import BadName, Provider, User, check_name
from plasmacloud.iam.plans import Plan
from plasmacloud.iam.sessions import LoginRefused


class ExternalUser(msgspec.Struct, frozen=True, kw_only=True):
    """``groups``: here, of those that logins of this provider are about."""

    subject: str
    name: str
    groups: frozenset[str]


def read_external_user(claims: Mapping[str, Any], provider: Provider) -> ExternalUser:
    """From an ID token that has been checked. Raises `LoginRefused`."""
    name = claims.get(provider.user_claim)
    if not isinstance(name, str) or not name:
        raise LoginRefused(
            f"{provider.name} says nothing about {provider.user_claim}, which is to be the user's name",
            hint="choose another one with `plasma iam provider put --user-claim`, or have the provider send it",
        )
    if provider.user_claim == "email" and claims.get("email_verified") is False:
        raise LoginRefused(f"{provider.name} has not verified the address {name!r}")
    theirs = claims.get(provider.groups_claim, [])
    theirs = [theirs] if isinstance(theirs, str) else theirs if isinstance(theirs, list) else []
    ours = frozenset(provider.groups[each] for each in theirs if isinstance(each, str) and each in provider.groups)
    try:
        check_name(name.lower(), "user")
    except BadName as error:
        hint = "choose another claim: plasma iam provider put --user-claim"
        raise LoginRefused(f"the name that {provider.name} has for the user does not do: {error}", hint=hint) from None
    return ExternalUser(subject=str(claims["sub"]), name=name.lower(), groups=ours)


def plan_login(directory: Directory, provider: Provider, external: ExternalUser, now_s: float) -> tuple[str, Plan]:
    """Whom to log in, and what has to be written before; mostly nothing. Raises `LoginRefused`."""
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
            hint = f"an administrator can change that: plasma iam user add {name} --provider {provider.name}"
            raise LoginRefused(f"{provider.name} says that you are {name}, and there is no such user", hint=hint)
        made = User(name=name, epoch=secrets.token_hex(8), created_s=now_s, without_password=True)
        return msgspec.structs.replace(made, issuer=provider.issuer, subject=external.subject)
    if user.machine or user.issuer != provider.issuer:
        hint = f"if it is you, an administrator can say so: plasma iam user link {name} {provider.name}"
        raise LoginRefused(f"there is a user {name}, who does not log in with {provider.name}", hint=hint)
    if user.subject:
        hint = f"if he is the same person with a new account, `plasma iam user link {name} {provider.name}` again"
        raise LoginRefused(f"{provider.name} has called somebody else {name} before", hint=hint)
    return msgspec.structs.replace(user, subject=external.subject)

"""What a change of identities writes. Pure: each function sees all public records, and refuses what cannot be."""

import secrets

import msgspec

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.common.authorization import records
from plasmacloud.common.authorization.decisions import UNDER_POLICIES
from plasmacloud.common.authorization.directory import Directory
from plasmacloud.common.authorization.policies import MAX_POLICIES, find_mistake
from plasmacloud.common.authorization.records import (
    EVERYWHERE,
    GROUP,
    ApiToken,
    Binding,
    Group,
    Password,
    Policy,
    Project,
    Provider,
    ProviderSecret,
    Role,
    User,
    check_name,
)

_SHORTEST_LOGIN_S, _LONGEST_LOGIN_S = 60.0, 30 * 24 * 3600.0

Plan = dict[str, msgspec.Struct | None]
"""Records by their keys; None: it is deleted."""


class IamError(PlasmaError):
    """A change was refused. Nothing has changed."""

    exit_code = ExitCode.NOT_EXECUTED


class NotThere(IamError):
    """What it is about does not exist."""


class BadPolicy(IamError):
    """It says nothing that can be understood."""


def _user(directory: Directory, name: str) -> User:
    if name not in directory.users:
        raise NotThere(f"there is no user {name}", hint="see `plasma iam user list`")
    return directory.users[name]


def _provider(directory: Directory, name: str) -> Provider:
    if name not in directory.providers:
        raise NotThere(f"there is no provider {name}", hint="see `plasma iam provider list`")
    return directory.providers[name]


def add_user(directory: Directory, name: str, *, hashed: str, machine: bool, now_s: float, provider: str = "") -> Plan:
    """``hashed`` empty: without a password. ``provider``: the one where he logs in."""
    check_name(name, "user")
    if name in directory.users:
        raise IamError(f"there is a user {name} already")
    issuer = _provider(directory, provider).issuer if provider else ""
    user = User(
        name=name,
        epoch=secrets.token_hex(8),
        machine=machine,
        created_s=now_s,
        issuer=issuer,
        without_password=not hashed,
    )
    return {records.USERS + name: user, records.PASSWORDS + name: Password(hashed=hashed) if hashed else None}


def delete_user(directory: Directory, name: str) -> Plan:
    """With all that names him, so that a later user of this name inherits nothing."""
    _user(directory, name)
    plan: Plan = {records.USERS + name: None, records.PASSWORDS + name: None}
    plan |= {key: None for key, binding in directory.bindings.items() if binding.subject == name}
    plan |= {records.API_TOKENS + token.id: None for token in directory.api_tokens.values() if token.user == name}
    for group in directory.groups.values():
        if name in group.members:
            left = tuple(member for member in group.members if member != name)
            plan[records.GROUPS + group.name] = Group(name=group.name, members=left)
    return plan


def disable_user(directory: Directory, name: str, *, disabled: bool) -> Plan:
    """Nothing that he has is good as long as he is disabled; his logins are over for good."""
    user = _user(directory, name)
    epoch = secrets.token_hex(8) if disabled else user.epoch
    return {records.USERS + name: msgspec.structs.replace(user, disabled=disabled, epoch=epoch)}


def set_password(directory: Directory, name: str, hashed: str) -> Plan:
    """All his logins are over; his API tokens stay."""
    user = _user(directory, name)
    if user.machine:
        raise IamError(f"{name} is a service account, which has API tokens and no password")
    return {
        records.USERS + name: msgspec.structs.replace(user, epoch=secrets.token_hex(8), without_password=False),
        records.PASSWORDS + name: Password(hashed=hashed),
    }


def link_user(directory: Directory, name: str, provider: str) -> Plan:
    """Let whom the provider calls so log in as this user; who did before is logged out. ``provider`` empty: nobody."""
    user = _user(directory, name)
    if user.machine:
        raise IamError(f"{name} is a service account, which has API tokens and logs in nowhere")
    issuer = _provider(directory, provider).issuer if provider else ""
    epoch = secrets.token_hex(8) if user.subject else user.epoch
    return {records.USERS + name: msgspec.structs.replace(user, issuer=issuer, subject="", epoch=epoch)}


def put_provider(directory: Directory, provider: Provider, secret: str | None) -> Plan:
    """Make it, or say anew how it is used. ``secret`` None: as before, but never for another issuer or client."""
    check_name(provider.name, "provider")
    for group in provider.groups.values():
        if group not in directory.groups:
            raise NotThere(f"there is no group {group}", hint=f"plasma iam group put {group}")
    if not _SHORTEST_LOGIN_S <= provider.login_s <= _LONGEST_LOGIN_S:
        raise IamError("a login lasts between a minute and 30 days")
    before = directory.providers.get(provider.name)
    plan: Plan = {records.PROVIDERS + provider.name: provider}
    if secret is not None:
        plan[records.PROVIDER_SECRETS + provider.name] = ProviderSecret(secret=secret)
    elif before is None or (before.issuer, before.client_id) != (provider.issuer, provider.client_id):
        plan[records.PROVIDER_SECRETS + provider.name] = None
    return plan


def delete_provider(directory: Directory, name: str) -> Plan:
    """Its users stay, as those of its issuer."""
    _provider(directory, name)
    return {records.PROVIDERS + name: None, records.PROVIDER_SECRETS + name: None}


def end_logins(directory: Directory, name: str) -> Plan:
    """All that a user has; his API tokens stay."""
    return {records.USERS + name: msgspec.structs.replace(_user(directory, name), epoch=secrets.token_hex(8))}


def put_group(directory: Directory, name: str, members: tuple[str, ...]) -> Plan:
    """Make it, or say anew who is in it."""
    check_name(name, "group")
    for member in members:
        _user(directory, member)
    return {records.GROUPS + name: Group(name=name, members=tuple(sorted(set(members))))}


def delete_group(directory: Directory, name: str) -> Plan:
    """With its bindings."""
    if name not in directory.groups:
        raise NotThere(f"there is no group {name}")
    bound: Plan = {key: None for key, binding in directory.bindings.items() if binding.subject == GROUP + name}
    return {records.GROUPS + name: None, **bound}


def put_project(_directory: Directory, name: str, description: str) -> Plan:
    """Make it, or describe it anew."""
    check_name(name, "project")
    return {records.PROJECTS + name: Project(name=name, description=description)}


def delete_project(directory: Directory, name: str) -> Plan:
    """With its bindings. What belongs to it stays, for those with a role everywhere."""
    if name not in directory.projects:
        raise NotThere(f"there is no project {name}")
    bound: Plan = {key: None for key, binding in directory.bindings.items() if binding.project == name}
    return {records.PROJECTS + name: None, **bound}


def bind(directory: Directory, project: str, subject: str, role: Role) -> Plan:
    """Give somebody a role, in place of the one that he has there."""
    if project != EVERYWHERE and project not in directory.projects:
        raise NotThere(f"there is no project {project}", hint="* stands for all of them")
    if subject.startswith(GROUP):
        if subject.removeprefix(GROUP) not in directory.groups:
            raise NotThere(f"there is no {subject.replace(':', ' ', 1)}")
    else:
        _user(directory, subject)
    binding = Binding(project=project, subject=subject, role=role)
    return {binding.key: binding}


def unbind(directory: Directory, project: str, subject: str) -> Plan:
    """Take his role there from him."""
    key = f"{records.BINDINGS}{project}/{subject}"
    if key not in directory.bindings:
        raise NotThere(f"{subject} has no role in {project} of his own")
    return {key: None}


def put_policy(directory: Directory, name: str, text: str) -> Plan:
    """Make it, or say anew what it says."""
    check_name(name, "policy")
    if name not in directory.policies and len(directory.policies) >= MAX_POLICIES:
        raise IamError(f"there are {MAX_POLICIES} policies already", hint="one can be about a group or a project")
    mistake = find_mistake(name, text, UNDER_POLICIES)
    if mistake:
        raise BadPolicy(f"this cannot be a policy: {mistake}")
    return {records.POLICIES + name: Policy(name=name, text=text)}


def delete_policy(directory: Directory, name: str) -> Plan:
    """Only roles and the other policies count then."""
    if name not in directory.policies:
        raise NotThere(f"there is no policy {name}")
    return {records.POLICIES + name: None}


def add_api_token(directory: Directory, token: ApiToken) -> Plan:
    """For a user that there is."""
    _user(directory, token.user)
    return {records.API_TOKENS + token.id: token}


def revoke_api_token(directory: Directory, token_id: str) -> Plan:
    """It is good for nothing any more."""
    if token_id not in directory.api_tokens:
        raise NotThere(f"there is no API token {token_id}")
    return {records.API_TOKENS + token_id: None}


def make_administrator(directory: Directory, name: str, hashed: str, now_s: float) -> Plan:
    """The first one; or one with a new password, for those who have lost theirs."""
    if name in directory.users:
        plan = set_password(directory, name, hashed)
        user = plan[records.USERS + name]
        assert isinstance(user, User)
        plan[records.USERS + name] = msgspec.structs.replace(user, disabled=False)
    else:
        plan = add_user(directory, name, hashed=hashed, machine=False, now_s=now_s)
    binding = Binding(project=EVERYWHERE, subject=name, role=Role.ADMIN)
    return {**plan, binding.key: binding}

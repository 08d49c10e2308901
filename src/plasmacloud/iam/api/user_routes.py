"""``/v1/users`` and ``/v1/groups``."""

import time
from collections.abc import Callable

from litestar import Controller, delete, get, patch, post, put
from litestar.types import Scope

from plasmacloud.base.problems import CONFLICT, FORBIDDEN, NOT_FOUND, STORE, UNAUTHENTICATED, Problem
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import (
    GRANTS_ACCESS,
    IDENTIFIED,
    PROVISIONS,
    actor_of,
    needs,
    require_lasting,
)
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.iam import plans
from plasmacloud.iam.api.bodies import GroupPatch, Members, NewPassword, NewUser, ProviderLink, UserAnswer
from plasmacloud.iam.api.problems import BUSY
from plasmacloud.iam.changes import change, read_now
from plasmacloud.iam.passwords import Passwords
from plasmacloud.iam.sessions import Sessions
from plasmacloud.identity.directory import Directory
from plasmacloud.identity.records import EVERYWHERE, GROUP, GROUPS, Group, user_name
from plasmacloud.identity.verifier import Caller, decide_for

_READS = refusals(UNAUTHENTICATED, FORBIDDEN, STORE)
_CHANGES = refusals(UNAUTHENTICATED, FORBIDDEN, NOT_FOUND, CONFLICT, BUSY, STORE)
_READ, _CHANGE = needs("iam.read"), needs("iam.change")
_GRANT, _PROVISION = _CHANGE | GRANTS_ACCESS, _CHANGE | PROVISIONS


class UserRoutes(Controller):
    """Routes for users and service accounts."""

    path = "/v1/users"
    tags = ["users"]  # noqa: RUF012 - required by Litestar

    @get("/", summary="List users", responses=_READS, opt=_READ)
    async def list_users(self, client: Client, sessions: Sessions) -> list[UserAnswer]:
        """Return all users, sorted by name."""
        directory, enrolled = await read_now(client), await sessions.second_factors.enrolled()
        return [_user_answer(directory, name, second_factor=name in enrolled) for name in directory.users]

    @post("/{name:str}", status_code=201, summary="Create a user", responses=_CHANGES, opt=_PROVISION)
    async def add_user(
        self, name: str, data: NewUser, client: Client, caller: Caller, passwords: Passwords, scope: Scope
    ) -> UserAnswer:
        """Create a user, initially without any roles."""
        without = data.machine or (data.provider and not data.password)
        hashed = "" if without else await passwords.hash_new(data.password, name)
        now_s = time.time()

        def plan(directory: Directory) -> plans.Plan:
            if plans.is_privileged(directory, name):
                require_lasting(scope)
            return plans.add_user(
                directory, name, hashed=hashed, machine=data.machine, now_s=now_s, provider=data.provider
            )

        await change(client, caller.name, f"add user {name}", plan)
        return UserAnswer(name=name, machine=data.machine, disabled=False, groups=[], roles={})

    @delete("/{name:str}", summary="Delete a user", responses=_CHANGES, opt=_CHANGE)
    async def delete_user(self, name: str, client: Client, caller: Caller) -> None:
        """Delete a user and their roles, sessions and API tokens."""
        await change(client, caller.name, f"delete user {name}", lambda now: plans.delete_user(now, name))

    @post("/{name:str}/disable", status_code=204, summary="Disable a user", responses=_CHANGES, opt=_CHANGE)
    async def disable_user(self, name: str, client: Client, caller: Caller) -> None:
        """Disable a user. All services reject the user's tokens until the user is enabled again."""
        what = f"disable user {name}"
        await change(client, caller.name, what, lambda now: plans.disable_user(now, name, disabled=True))

    @post("/{name:str}/enable", status_code=204, summary="Enable a user", responses=_CHANGES, opt=_GRANT)
    async def enable_user(self, name: str, client: Client, caller: Caller) -> None:
        """Enable a user. Their API tokens work again, but they must log in again."""
        what = f"enable user {name}"
        await change(client, caller.name, what, lambda now: plans.disable_user(now, name, disabled=False))

    @put("/{name:str}/provider", status_code=204, summary="Link a provider", responses=_CHANGES, opt=_GRANT)
    async def link_user(self, name: str, data: ProviderLink, client: Client, caller: Caller) -> None:
        """Link a user to an OpenID provider. The next account that logs in with this name is bound to the user."""
        what = f"link user {name} to {data.provider or 'no provider'}"
        await change(client, caller.name, what, lambda now: plans.link_user(now, name, data.provider))

    @put("/{name:str}/password", status_code=204, summary="Change a password", responses=_CHANGES, opt=IDENTIFIED)
    async def set_password(
        self,
        name: str,
        data: NewPassword,
        client: Client,
        caller: Caller,
        passwords: Passwords,
        sessions: Sessions,
        scope: Scope,
    ) -> None:
        """Change a password and end all of the user's sessions.

        Users change their own password by giving the old one. Changing another user's requires the global admin role.
        """
        if name == caller.name:
            await sessions.check_password(name, data.old)
        else:
            actor_of(scope).require_in("iam.change", EVERYWHERE)
            require_lasting(scope)
        hashed = await sessions.second_factors.guard(name, await passwords.hash_new(data.new, name))

        def plan(directory: Directory) -> plans.Plan:
            if name != caller.name:
                decision = decide_for(directory, caller, "iam.change", EVERYWHERE)
                if not decision.allowed:
                    raise Problem(FORBIDDEN, decision.why)
            return plans.set_password(directory, name, hashed)

        await change(client, caller.name, f"change the password of {name}", plan)


class GroupRoutes(Controller):
    """Routes for groups of users."""

    path = "/v1/groups"
    tags = ["users"]  # noqa: RUF012 - required by Litestar

    @get("/", summary="List groups", responses=_READS, opt=_READ)
    async def list_groups(self, client: Client) -> list[Group]:
        """Return all groups, sorted by name."""
        return [*(await read_now(client)).groups.values()]

    @post("/{name:str}", summary="Create a group", responses=_CHANGES, opt=_PROVISION)
    async def create_group(self, name: str, data: Members, client: Client, caller: Caller, scope: Scope) -> Members:
        """Create a group, unless one of that name exists."""

        def members(directory: Directory) -> tuple[str, ...]:
            plans.require_new(directory.groups, "group", name)
            return data.members

        return await _save_group(client, caller, scope, name, members)

    @patch("/{name:str}", summary="Change a group", responses=_CHANGES, opt=_PROVISION)
    async def patch_group(self, name: str, data: GroupPatch, client: Client, caller: Caller, scope: Scope) -> Members:
        """Add, remove or replace members."""
        return await _save_group(
            client, caller, scope, name, lambda now: plans.patch_record(now.groups, "group", name, data).members
        )

    @put("/{name:str}", status_code=200, summary="Create or replace a group", responses=_CHANGES, opt=_PROVISION)
    async def put_group(self, name: str, data: Members, client: Client, caller: Caller, scope: Scope) -> Members:
        """Create a group, or replace its member list."""
        return await _save_group(client, caller, scope, name, lambda _: data.members)

    @delete("/{name:str}", summary="Delete a group", responses=_CHANGES, opt=_GRANT)
    async def delete_group(self, name: str, client: Client, caller: Caller) -> None:
        """Delete a group and its role bindings. Its members are not deleted."""
        await change(client, caller.name, f"delete group {name}", lambda now: plans.delete_group(now, name))


async def _save_group(
    client: Client, caller: Caller, scope: Scope, name: str, members: Callable[[Directory], tuple[str, ...]]
) -> Members:
    def plan(directory: Directory) -> plans.Plan:
        if plans.is_privileged(directory, GROUP + name):
            require_lasting(scope)
        return plans.put_group(directory, name, tuple(map(user_name, members(directory))))

    group = (await change(client, caller.name, f"put group {name}", plan))[GROUPS + name]
    assert isinstance(group, Group)
    return Members(members=group.members)


def _user_answer(directory: Directory, name: str, *, second_factor: bool) -> UserAnswer:
    user = directory.users[name]
    return UserAnswer(
        name=name,
        machine=user.machine,
        disabled=user.disabled,
        groups=[*directory.groups_of(name)],
        roles={binding.project: binding.role for binding in directory.bindings.values() if binding.subject == name},
        issuer=user.issuer,
        second_factor=second_factor,
    )

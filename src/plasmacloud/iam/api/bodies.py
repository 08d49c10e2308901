"""The bodies of the HTTP API, as the OpenAPI document describes them. None of them is ever shown with its secrets."""

from typing import Literal

import msgspec

from plasmacloud.common.authorization.records import Role


class TokenRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """With ``password``: ``username`` and ``password``; with ``refresh_token``: that.

    The others need nothing but the client's certificate: ``certificate`` logs a user in, ``client_credentials`` gives a
    service account a token that is bound to it.
    """

    grant_type: Literal["password", "refresh_token", "certificate", "client_credentials"]
    username: str = ""
    password: str = ""
    refresh_token: str = ""

    def __repr__(self) -> str:
        return f"TokenRequest({self.grant_type})"


class LogoutRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The login that ends."""

    refresh_token: str

    def __repr__(self) -> str:
        return "LogoutRequest()"


class WhoAmI(msgspec.Struct, frozen=True, kw_only=True):
    """``roles``: by project; `*` stands for all."""

    name: str
    groups: list[str]
    roles: dict[str, Role]


class NewUser(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """``machine``: a service account, without a password. ``provider``: the OpenID provider where he logs in."""

    password: str = ""
    machine: bool = False
    provider: str = ""

    def __repr__(self) -> str:
        return "NewUser()"


class NewPassword(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """``old``: needed by whoever changes his own."""

    new: str
    old: str = ""

    def __repr__(self) -> str:
        return "NewPassword()"


class Link(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The OpenID provider where a user logs in. Empty: none."""

    provider: str = ""


class UserAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """``roles``: his own, by project, without those of his groups. ``issuer``: of his OpenID provider."""

    name: str
    machine: bool
    disabled: bool
    groups: list[str]
    roles: dict[str, Role]
    issuer: str = ""


class Members(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """All of a group."""

    members: tuple[str, ...] = ()


class Described(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A project."""

    description: str = ""


class PolicyText(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One statement in Cedar."""

    text: str


class RoleGiven(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """In a project."""

    role: Role


class NewApiToken(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """``user`` empty: the caller's own; ``lifetime_s`` 0: until it is revoked."""

    user: str = ""
    description: str = ""
    lifetime_s: float = 0.0


class ApiTokenAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """``token``: shown once, when it is made."""

    id: str
    user: str
    description: str
    created_s: float
    expires_s: float
    token: str | None = None

"""Request and response bodies of the IAM API. Request bodies omit their secrets from ``repr``."""

from typing import Annotated, Any, Literal

import msgspec

from plasmacloud.base.patches import patch_type
from plasmacloud.identity.records import Role


class TokenRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A request for tokens.

    The ``password`` grant needs ``username`` and ``password``, and ``code`` if the user has a second factor. The
    ``refresh_token`` grant needs ``refresh_token``, and ``sign_in_link`` needs the link's fragment as ``link``.
    The others need only a client certificate: ``certificate`` logs a user in, and ``client_credentials`` gives a
    service account a certificate-bound token.
    """

    grant_type: Literal["password", "refresh_token", "certificate", "client_credentials", "sign_in_link"]
    username: str = ""
    password: str = ""
    refresh_token: str = ""
    code: str = ""
    link: str = ""

    def __repr__(self) -> str:
        return f"TokenRequest({self.grant_type})"


class LogoutRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A request to end the session of a refresh token."""

    refresh_token: str

    def __repr__(self) -> str:
        return "LogoutRequest()"


class WhoAmI(msgspec.Struct, frozen=True, kw_only=True):
    """The caller's identity. ``roles`` is keyed by project, with `*` for all projects."""

    name: str
    groups: list[str]
    roles: dict[str, Role]


class NewUser(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A user to create.

    ``machine`` creates a service account without a password; ``provider`` is an OpenID provider.
    """

    password: str = ""
    machine: bool = False
    provider: str = ""

    def __repr__(self) -> str:
        return "NewUser()"


class NewPassword(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A password change. ``old`` is required when users change their own password."""

    new: str
    old: str = ""

    def __repr__(self) -> str:
        return "NewPassword()"


class ProviderLink(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The OpenID provider to link a user to, or empty to unlink."""

    provider: str = ""


class UserAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """A user. ``roles`` has the direct roles by project, without groups; ``issuer`` is the user's OpenID issuer."""

    name: str
    machine: bool
    disabled: bool
    groups: list[str]
    roles: dict[str, Role]
    issuer: str = ""
    second_factor: bool = False


class Members(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The complete member list of a group."""

    members: tuple[str, ...] = ()


class Described(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The description of a project."""

    description: str = ""


GroupPatch: Any = patch_type(Members)
ProjectPatch: Any = patch_type(Described)


class PolicyText(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The text of a policy: one Cedar statement."""

    text: str


class RoleGiven(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The role to grant in a project."""

    role: Role


class NewApiToken(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An API token to create. An empty ``user`` means the caller.

    A ``lifetime_s`` of 0 means no expiry. The default is 90 days, or what remains of the caller's own API token.
    """

    user: str = ""
    description: str = ""
    lifetime_s: Annotated[float, msgspec.Meta(ge=0, le=100 * 366 * 86_400)] | None = None


class ApiTokenAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """An API token. ``token`` is present only in the response that creates it."""

    id: str
    user: str
    description: str
    created_s: float
    expires_s: float
    token: str | None = None

"""The IAM records in the store.

Records under `PUBLIC` hold no secrets, and every service mirrors them. Records under `PRIVATE` are read only by the
identity service; if the store has authentication, no other user should be given access.
"""

import re
from enum import StrEnum
from typing import Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.base.errors import ExitCode, PlasmaError

PREFIX: Final = store_keys.IAM
"""The IAM key prefix. Its format version changes if old readers would misread a record."""

PUBLIC: Final = PREFIX + "public/"
REALM: Final = PUBLIC + "realm"
CHANGES: Final = PUBLIC + "changes"
"""The key that every administrative change compares and swaps, which serialises the changes."""
SERVED: Final = PUBLIC + "served"
USERS: Final = PUBLIC + "users/"
GROUPS: Final = PUBLIC + "groups/"
PROJECTS: Final = PUBLIC + "projects/"
BINDINGS: Final = PUBLIC + "bindings/"
"""The prefix of role bindings, followed by ``PROJECT/SUBJECT``."""
POLICIES: Final = PUBLIC + "policies/"
KEYS: Final = PUBLIC + "keys/"
API_TOKENS: Final = PUBLIC + "api-tokens/"
PROVIDERS: Final = PUBLIC + "providers/"
ENDED_SESSIONS: Final = PUBLIC + "ended-sessions/"
"""The prefix of empty records that revoke the access tokens of a session. Each is on a lease that outlasts them."""

LOG: Final = PREFIX + "log/"
"""The prefix of `Change` records, keyed by their number in twelve digits."""

PRIVATE: Final = PREFIX + "private/"
PASSWORDS: Final = PRIVATE + "passwords/"
SIGNING_KEYS: Final = PRIVATE + "signing-keys/"
SESSIONS: Final = PRIVATE + "sessions/"
SECOND_FACTORS: Final = PRIVATE + "second-factors/"
SIGN_IN_LINKS: Final = PRIVATE + "sign-in-links/"
PROVIDER_SECRETS: Final = PRIVATE + "provider-secrets/"

EVERYWHERE: Final = "*"
"""The wildcard project, which covers all projects and resources outside any, such as hosts and users."""
DEFAULT_PROJECT: Final = "default"
"""The project that VMs belong to."""
GROUP: Final = "group:"

_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9._@-]{0,62}[a-z0-9])?")
_USER_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9._@+#'-]{0,126}[a-z0-9])?")
_ENTRA_GUEST: Final = "#ext#"


class BadName(PlasmaError):
    """A name is not valid."""

    exit_code = ExitCode.USAGE


def check_name(name: str, what: str) -> str:
    """Return the name if it is valid, or raise `BadName`. ``what`` is the kind of object, for the message."""
    if (_USER_NAME if what == "user" else _NAME).fullmatch(name):
        return name
    allowed = (
        "128 lower-case letters, digits and . _ @ + # ' -"
        if what == "user"
        else "64 lower-case letters, digits and . _ @ -"
    )
    raise BadName(
        f"{name!r} is not a valid {what} name",
        hint=f"use up to {allowed}, with a letter or digit at both ends",
    )


def user_name(text: str) -> str:
    """Return the user name for what a person typed. Entra ID shows the names of guests with an upper-case `#EXT#`."""
    return text.lower() if _ENTRA_GUEST in text.lower() else text


class Role(StrEnum):
    """A role in a project. Each role includes the permissions of the previous ones."""

    VIEWER = "viewer"
    OPERATOR = "operator"
    ADMIN = "admin"


class Realm(msgspec.Struct, frozen=True, kw_only=True):
    """The identity of this installation. ``issuer`` is in every token, to reject those of other installations."""

    issuer: str


class Change(msgspec.Struct, frozen=True, kw_only=True):
    """An entry in the IAM change log. ``id`` is random, so a writer can recognise its own; ``number`` starts at 1."""

    id: str
    number: int
    by: str
    what: str
    at_s: float


class Served(msgspec.Struct, frozen=True, kw_only=True):
    """The identity service's heartbeat: the last time at which it could renew tokens."""

    at_s: float


class User(msgspec.Struct, frozen=True, kw_only=True):
    """A user or, with ``machine``, a service account that has API tokens and no password.

    ``epoch`` is a random value carried by all of the user's sessions and access tokens. Changing it revokes them, and
    it also invalidates those of an earlier user with the same name. ``issuer`` and ``subject`` identify the user at an
    OpenID provider; ``subject`` is empty until the first login. With ``without_password``, no password login exists.
    """

    name: str
    epoch: str
    machine: bool = False
    disabled: bool = False
    created_s: float = 0.0
    issuer: str = ""
    subject: str = ""
    without_password: bool = False


class Group(msgspec.Struct, frozen=True, kw_only=True):
    """A group of users. Every member has the roles that are bound to the group."""

    name: str
    members: tuple[str, ...] = ()


class Project(msgspec.Struct, frozen=True, kw_only=True):
    """A scope for role bindings that groups related resources, such as VMs.

    ``created_s`` tells it from an earlier project of the same name. It is 0 for projects of releases up to 0.3.0.
    """

    name: str
    description: str = ""
    created_s: float = 0.0


class Binding(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A role granted in a project. ``subject`` is a user name or ``group:NAME``.

    ``delegated_s`` is when an administrator of only this project granted the role ``admin``, and otherwise 0.
    """

    project: str
    subject: str
    role: Role
    delegated_s: float = 0.0

    @property
    def key(self) -> str:
        """The binding's store key. A subject has at most one role per project."""
        return f"{BINDINGS}{self.project}/{self.subject}"


class Policy(msgspec.Struct, frozen=True, kw_only=True):
    """A named policy. ``text`` is one Cedar statement."""

    name: str
    text: str


class PublicKey(msgspec.Struct, frozen=True, kw_only=True):
    """An ES256 public key, with JWK coordinates ``x`` and ``y``. It is used for signing from ``signs_from_s``."""

    kid: str
    x: str
    y: str
    signs_from_s: float


class SigningKey(msgspec.Struct, frozen=True, kw_only=True):
    """The private half of a signing key, as PKCS #8 PEM."""

    pem: str

    def __repr__(self) -> str:
        return "SigningKey()"


class ApiToken(msgspec.Struct, frozen=True, kw_only=True):
    """An API token for programs. ``digest`` is the SHA-256 of its random secret; ``expires_s`` is 0 for no expiry."""

    id: str
    user: str
    digest: str
    description: str = ""
    created_s: float = 0.0
    expires_s: float = 0.0
    parent: str = ""
    """The expiring API token with which this one was created. Revoking that one revokes this one too."""


class Provider(msgspec.Struct, frozen=True, kw_only=True):
    """An OpenID provider through which users log in.

    ``user_claim`` is the ID token claim that holds the local user name. ``groups`` maps names in ``groups_claim`` to
    the local groups whose membership each login updates. ``make_users`` creates unknown users on login. ``login_s`` is
    the session lifetime. ``ca`` is the PEM CA certificate of the provider, or empty for the system CAs.
    """

    name: str
    issuer: str
    client_id: str
    scope: str = "openid profile email"
    user_claim: str = "preferred_username"
    groups_claim: str = "groups"
    groups: dict[str, str] = {}
    make_users: bool = False
    login_s: float = 24 * 3600.0
    ca: str = ""


class ProviderSecret(msgspec.Struct, frozen=True, kw_only=True):
    """The client secret for a provider, or empty if the provider needs none."""

    secret: str

    def __repr__(self) -> str:
        return "ProviderSecret()"


class Password(msgspec.Struct, frozen=True, kw_only=True):
    """An Argon2id password hash, including its parameters and salt."""

    hashed: str

    def __repr__(self) -> str:
        return "Password()"


class SecondFactor(msgspec.Struct, frozen=True, kw_only=True):
    """A user's TOTP secret, which logins require once it is ``confirmed``.

    ``last_step`` is the time step of the last accepted code. ``recovery`` has the SHA-256 of each unused recovery code.
    ``failures`` counts the wrong codes since then, and no code is checked before ``locked_until_s``.
    """

    secret: str
    confirmed: bool = False
    last_step: int = 0
    recovery: tuple[str, ...] = ()
    failures: int = 0
    locked_until_s: float = 0.0

    def __repr__(self) -> str:
        return "SecondFactor()"


class SignInLink(msgspec.Struct, frozen=True, kw_only=True):
    """An unused sign-in link. ``digest`` is the SHA-256 of its secret, and ``epoch`` that of the user."""

    user: str
    epoch: str
    digest: str
    expires_s: float


class Session(msgspec.Struct, frozen=True, kw_only=True):
    """A login session.

    ``digest`` is the hash of the current refresh token, and ``previous`` that of the one before. ``ends_s`` is when the
    session's lease expires and ``began_s`` when the user logged in, or 0 if that was not recorded. ``family``
    identifies all refresh tokens of the session. It is empty if release 0.4.0 or older began or refreshed the session.
    """

    user: str
    epoch: str
    digest: str
    previous: str = ""
    rotated_s: float = 0.0
    ends_s: float = 0.0
    began_s: float = 0.0
    family: str = ""

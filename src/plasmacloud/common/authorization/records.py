"""The records of identities in the store.

What is `PUBLIC` holds no secret, and every service has a copy. What is `PRIVATE` only the identity service reads: a
store with users should let nobody else.
"""

import re
from enum import StrEnum
from typing import Final

import msgspec

from plasmacloud.base.errors import ExitCode, PlasmaError

PREFIX: Final = "/plasmacloud/iam/v1/"
"""The number is that of the format: a record that old readers would misread gets another one."""

PUBLIC: Final = PREFIX + "public/"
REALM: Final = PUBLIC + "realm"
CHANGES: Final = PUBLIC + "changes"
"""Every change of an administrator compares and writes it: so they come one after the other."""
SERVED: Final = PUBLIC + "served"
USERS: Final = PUBLIC + "users/"
GROUPS: Final = PUBLIC + "groups/"
PROJECTS: Final = PUBLIC + "projects/"
BINDINGS: Final = PUBLIC + "bindings/"
"""Then the project, a slash, and whom it is about."""
POLICIES: Final = PUBLIC + "policies/"
KEYS: Final = PUBLIC + "keys/"
API_TOKENS: Final = PUBLIC + "api-tokens/"
PROVIDERS: Final = PUBLIC + "providers/"

LOG: Final = PREFIX + "log/"
"""Each `Change` by its number, in twelve digits."""

PRIVATE: Final = PREFIX + "private/"
PASSWORDS: Final = PRIVATE + "passwords/"
SIGNING_KEYS: Final = PRIVATE + "signing-keys/"
SESSIONS: Final = PRIVATE + "sessions/"
PROVIDER_SECRETS: Final = PRIVATE + "provider-secrets/"

EVERYWHERE: Final = "*"
"""In place of a project: all of them, and what belongs to none, such as hosts and users."""
DEFAULT_PROJECT: Final = "default"
"""VMs belong to it."""
GROUP: Final = "group:"

_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9._@-]{0,62}[a-z0-9])?")


class BadName(PlasmaError):
    """The name cannot be used."""

    exit_code = ExitCode.USAGE


def check_name(name: str, what: str) -> str:
    """The name, if a ``what`` can have it. Raises `BadName`."""
    if _NAME.fullmatch(name):
        return name
    raise BadName(
        f"{name!r} cannot be the name of a {what}",
        hint="use up to 64 small letters, digits and . _ @ -, with a letter or digit at both ends",
    )


class Role(StrEnum):
    """What somebody is in a project. Each may do what those before it may."""

    VIEWER = "viewer"
    OPERATOR = "operator"
    ADMIN = "admin"


class Realm(msgspec.Struct, frozen=True, kw_only=True):
    """``issuer``: stands in each token, and tells those of another installation apart."""

    issuer: str


class Change(msgspec.Struct, frozen=True, kw_only=True):
    """Who made it, what it was, and when. ``id``: random, to know one's own by. ``number``: from 1 on."""

    id: str
    number: int
    by: str
    what: str
    at_s: float


class Served(msgspec.Struct, frozen=True, kw_only=True):
    """When the identity service was last there to renew a token."""

    at_s: float


class User(msgspec.Struct, frozen=True, kw_only=True):
    """``machine``: a service account, which has API tokens and no password.

    ``epoch``: random; all that a login brings carries it. Another one ends that, also for an earlier user of this name.
    ``issuer``: of the OpenID provider where he logs in; ``subject``: who he is there, empty until his first login.
    ``without_password``: that is the only way.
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
    """Whom it is bound to, all members have."""

    name: str
    members: tuple[str, ...] = ()


class Project(msgspec.Struct, frozen=True, kw_only=True):
    """What belongs together, such as VMs."""

    name: str
    description: str = ""


class Binding(msgspec.Struct, frozen=True, kw_only=True):
    """``subject``: the name of a user, or ``group:NAME``."""

    project: str
    subject: str
    role: Role

    @property
    def key(self) -> str:
        """Where it is: a subject has one role in a project."""
        return f"{BINDINGS}{self.project}/{self.subject}"


class Policy(msgspec.Struct, frozen=True, kw_only=True):
    """``text``: one statement in Cedar."""

    name: str
    text: str


class PublicKey(msgspec.Struct, frozen=True, kw_only=True):
    """Of a signature with ES256. ``x``, ``y``: as in a JSON Web Key. It signs from ``signs_from_s`` on."""

    kid: str
    x: str
    y: str
    signs_from_s: float


class SigningKey(msgspec.Struct, frozen=True, kw_only=True):
    """The private part. ``pem``: PKCS 8."""

    pem: str

    def __repr__(self) -> str:
        return "SigningKey()"


class ApiToken(msgspec.Struct, frozen=True, kw_only=True):
    """For machines. ``digest``: SHA-256 of its secret, which is random. ``expires_s`` 0: when it is revoked."""

    id: str
    user: str
    digest: str
    description: str = ""
    created_s: float = 0.0
    expires_s: float = 0.0


class Provider(msgspec.Struct, frozen=True, kw_only=True):
    """An OpenID provider where users log in. ``user_claim``: what its ID tokens call their name here.

    ``groups``: those here that a login puts its user into or takes him out of, by what ``groups_claim`` calls them.
    ``make_users``: whoever logs in becomes a user. ``login_s``: how long logins last. ``ca``: who has signed its
    certificate (PEM); empty: one of the system's authorities.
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
    """By which a provider knows the identity service. Empty: it asks for none."""

    secret: str

    def __repr__(self) -> str:
        return "ProviderSecret()"


class Password(msgspec.Struct, frozen=True, kw_only=True):
    """``hashed``: by Argon2id, with its parameters and its salt."""

    hashed: str

    def __repr__(self) -> str:
        return "Password()"


class Session(msgspec.Struct, frozen=True, kw_only=True):
    """A login that goes on. ``digest``: of the refresh token that is good now; ``previous``: of the one before it.

    ``ends_s``: when its lease removes it; 0: not written down.
    """

    user: str
    epoch: str
    digest: str
    previous: str = ""
    rotated_s: float = 0.0
    ends_s: float = 0.0

"""Authentication by client certificate in a closed cluster.

A person's certificate has no rights of its own. It identifies the IAM user of the same name, for as long as that
account exists and is enabled. An account that is created later under the same name is another account.
"""

from typing import Final

from plasmacloud.base.files.machine_roster import MachineRoster
from plasmacloud.identity.access_tokens import TokenRefused
from plasmacloud.identity.directory import Directory
from plasmacloud.identity.records import EVERYWHERE
from plasmacloud.identity.verifier import Caller, Verifier

_ROUNDING_S: Final = 1.0
"""Times in certificates are rounded down to whole seconds."""


class NotAllowed(TokenRefused):
    """The caller is authenticated, but lacks the permission."""


def identify_certificate(verifier: Verifier, certificate: bytes) -> Caller:
    """Return the user who holds a DER certificate that TLS has verified. Raises `TokenRefused` and `Stale`."""
    verifier.check_fresh()
    name = user_of(verifier.directory, certificate)
    return Caller(name=name, token_id="certificate", certified=True, temporary=True)


def user_of(directory: Directory, certificate: bytes) -> str:
    """Return the name of the account that a person's DER certificate belongs to. Raises `TokenRefused`."""
    from plasmacloud.base import pki

    holder = pki.read_holder(certificate)
    again = f"an administrator can issue a personal certificate: plasma pki issue {holder.name or 'NAME'} --client"
    if holder.server:
        raise TokenRefused(f"{holder.name!r} is not a current machine of this cluster", hint=again)
    user = directory.users.get(holder.name)
    if user is None or user.disabled:
        state = "is disabled" if user else "does not exist"
        raise TokenRefused(f"the user {holder.name!r} of this certificate {state}", hint="ask an administrator")
    if pki.issued_s(certificate) + _ROUNDING_S < user.created_s:
        raise TokenRefused(f"this certificate was issued before the account {holder.name!r} was created", hint=again)
    return user.name


def admit_monitor(
    roster: MachineRoster, verifier: Verifier | None, authorization: str, certificate: bytes | None
) -> None:
    """Admit a reader of a server's own metrics: in a closed cluster, a machine or a user with a global role.

    ``authorization`` is the request's header of that name. Raises `TokenRefused`, `NotAllowed` and `Stale`.
    """
    if roster.admits(certificate):
        return
    scheme, _, token = authorization.partition(" ")
    if verifier is not None and scheme.lower() == "bearer" and token:
        caller = verifier.identify(token.strip(), certificate)
    elif verifier is not None and certificate:
        caller = identify_certificate(verifier, certificate)
    else:
        hint = "send an API token as 'Authorization: Bearer TOKEN'; see plasma cluster monitoring --help"
        raise TokenRefused("authentication required", hint=hint)
    if not (decision := verifier.decide(caller, "metrics.read", EVERYWHERE)).allowed:
        raise NotAllowed(decision.why)

"""The Security Token Service at ``POST /``: temporary credentials for an access key or an IAM token.

As in MinIO there are no roles. A session has the permissions of its caller, narrowed by an optional policy.
"""

import os
import time
from typing import Final
from urllib.parse import parse_qsl

from plasmacloud.common.s3_protocol.documents import Xml, fields
from plasmacloud.identity.access_tokens import TokenRefused
from plasmacloud.identity.verifier import Stale
from plasmacloud.lightningstor import sessions
from plasmacloud.lightningstor.api.bodies import read_document
from plasmacloud.lightningstor.api.request import S3Request
from plasmacloud.lightningstor.errors import S3Error, not_implemented
from plasmacloud.lightningstor.http.exchange import Response
from plasmacloud.lightningstor.rules.policies import principal_arn
from plasmacloud.lightningstor.rules.policy_checks import check_policy
from plasmacloud.lightningstor.rules.values import integer, iso_time

_NAMESPACE: Final = "https://sts.amazonaws.com/doc/2011-06-15/"
_KNOWN: Final = {"Action", "Version", "DurationSeconds", "Policy", "RoleArn", "RoleSessionName", "WebIdentityToken"}
_MOST_POLICY_CHARS: Final = 2048
_LONGEST_S: Final = 7 * 86_400
_LONGEST_BY_TOKEN_S: Final = 12 * 3600


async def answer(request: S3Request) -> Response:
    """Handle AssumeRole, GetSessionToken, AssumeRoleWithWebIdentity and GetCallerIdentity."""
    given = request.query | dict(parse_qsl((await read_document(request)).decode(errors="replace")))
    action, caller = given.get("Action", ""), request.caller
    if action not in ("AssumeRole", "GetSessionToken", "AssumeRoleWithWebIdentity", "GetCallerIdentity"):
        raise S3Error("InvalidAction", "Action must name one of the supported STS operations")
    if unknown := {name for name in given if not name.startswith("X-Amz-")} - _KNOWN:
        raise not_implemented(f"the STS parameter {min(unknown)}")
    request.action = action
    if action == "AssumeRoleWithWebIdentity":
        result = _for_token(request, given)
    elif caller is None:
        raise S3Error("AccessDenied", f"{action} needs a signed request")
    elif action == "GetCallerIdentity":
        result = fields(UserId=caller.user, Account=caller.user, Arn=principal_arn(caller.user))
    elif request.session is not None:
        raise S3Error("AccessDenied", "temporary credentials cannot create further ones")
    else:
        session = sessions.Session(*_terms(given, _LONGEST_S), parent=caller.id)
        result = _credentials(request, session, caller.user, caller.secret)
    return _reply(request, 200, f"{action}Response", fields(**{f"{action}Result": result}))


def refusal(request: S3Request, error: S3Error) -> Response:
    """Return an error in the format of STS."""
    told = fields(Type="Sender" if error.status < 500 else "Receiver", Code=error.code, Message=str(error))
    return _reply(request, error.status, "ErrorResponse", fields(Error=told))


def _for_token(request: S3Request, given: dict[str, str]) -> Xml:
    identities = request.backend.identities
    try:
        caller = identities.identify(given.get("WebIdentityToken", ""), certificate=b"")
    except TokenRefused as error:
        raise S3Error("InvalidIdentityToken", str(error)) from None
    except Stale as error:
        raise S3Error("ServiceUnavailable", str(error)) from None
    name, (nonce, expires_s, policy) = caller.name, _terms(given, _LONGEST_BY_TOKEN_S)
    if caller.expires_s and not caller.session:  # A login lasts longer than each of its access tokens.
        expires_s = min(expires_s, int(caller.expires_s))
    epoch, token = identities.directory.users[name].epoch, caller.token_id if caller.by_api_token else ""
    session = sessions.Session(
        nonce, expires_s, policy, iam_user=name, iam_epoch=epoch, iam_token=token, iam_login=caller.session
    )
    return Xml(_credentials(request, session, name, "") + fields(SubjectFromWebIdentityToken=name))


def _terms(given: dict[str, str], longest_s: int) -> tuple[bytes, int, str]:
    duration_s = integer(given.get("DurationSeconds", "3600"), "DurationSeconds", 900, longest_s, "ValidationError")
    if len(policy := given.get("Policy", "")) > _MOST_POLICY_CHARS:
        raise S3Error("PackedPolicyTooLarge", f"a session policy may have at most {_MOST_POLICY_CHARS} characters")
    if policy:
        check_policy(policy)
    return os.urandom(8), int(time.time()) + duration_s, policy


def _credentials(request: S3Request, session: sessions.Session, user: str, parent_secret: str) -> Xml:
    token = sessions.token_of(session)
    credentials = fields(
        AccessKeyId=sessions.access_key_of(token),
        SecretAccessKey=sessions.secret_of(token, request.backend.secret, parent_secret),
        SessionToken=token,
        Expiration=iso_time(session.expires_s * 1000),
    )
    return fields(Credentials=credentials, AssumedRoleUser=fields(Arn=principal_arn(user), AssumedRoleId=user))


def _reply(request: S3Request, status: int, root: str, content: Xml) -> Response:
    metadata = fields(ResponseMetadata=fields(RequestId=request.id))
    body = f'<?xml version="1.0" encoding="UTF-8"?>\n<{root} xmlns="{_NAMESPACE}">{content}{metadata}</{root}>'
    return request.reply(status, {"Content-Type": "text/xml"}, body.encode(errors="replace"))

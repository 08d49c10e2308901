"""Access to LightningStor with a user's own rights.

The console has no S3 credentials. It exchanges the user's IAM token, or without IAM their access key, for temporary
credentials, and LightningStor decides on every request.
"""

import contextlib
import time
from collections.abc import AsyncIterator, Callable
from typing import Final
from urllib.parse import quote, urlencode

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.problems import CONFLICT, FORBIDDEN, INVALID, NOT_FOUND, Problem, ProblemKind, ProblemOutcome
from plasmacloud.base.tls import ClientTls
from plasmacloud.common.http_api.http_client import client_tls, fetch, parse_url
from plasmacloud.common.s3_protocol.accounts import S3Account, S3Path
from plasmacloud.common.s3_protocol.client import S3Client, S3Failed
from plasmacloud.common.s3_protocol.documents import parse
from plasmacloud.common.s3_protocol.signing import ALGORITHM, TIME_FORMAT, UNSIGNED, Signer, canonical_request
from plasmacloud.lightningstor.layout import DiskLayout

LONGEST_S: Final = 12 * 3600
"""The longest life of credentials that LightningStor issues for an IAM token."""
NEEDS_KEY: Final = ProblemKind("access-key-required", 403, "This call needs an S3 access key")
UNAVAILABLE: Final = ProblemKind("objects-unavailable", 503, "LightningStor does not answer")
_ANSWER_S: Final = 5.0
_KINDS: Final = {
    "AccessDenied": FORBIDDEN,
    "InvalidIdentityToken": FORBIDDEN,
    "InvalidToken": FORBIDDEN,
    "InvalidAccessKeyId": NEEDS_KEY,
    "SignatureDoesNotMatch": NEEDS_KEY,
    "BucketAlreadyExists": CONFLICT,
    "BucketAlreadyOwnedByYou": CONFLICT,
    "BucketNotEmpty": CONFLICT,
    "NoSuchBucket": NOT_FOUND,
    "NoSuchKey": NOT_FOUND,
}
_TRANSIENT: Final = ("", "InternalError", "ServiceUnavailable", "SlowDown")


class ObjectStore:
    """The live servers in ``layout``. Methods raise `Problem`."""

    def __init__(self, layout: Callable[[], DiskLayout], tls: ClientTls | None) -> None:
        self._layout = layout
        self._tls = tls

    async def account_for_token(self, token: str, lasts_s: int) -> S3Account:
        """Return temporary credentials for an IAM token, at the first server that answers."""
        form = {"Action": "AssumeRoleWithWebIdentity", "WebIdentityToken": token, "DurationSeconds": lasts_s}
        status, body, url = await self._first_answer("POST", "/", urlencode(form).encode())
        try:
            said = parse(body)
        except ValueError:
            raise Problem(UNAVAILABLE, f"{url} returned HTTP {status} without details") from None
        if status != 200:
            raise _problem(said.findtext(".//Code", ""), said.findtext(".//Message", ""))
        key, secret, session = (
            said.findtext(f".//{x}", "") for x in ("AccessKeyId", "SecretAccessKey", "SessionToken")
        )
        return S3Account(endpoint=url, access_key=key, secret_key=secret, session_token=session)

    async def account_for_key(self, access_key: str, secret_key: str) -> S3Account:
        """Return the account of an access key, at the first server that answers."""
        _, _, url = await self._first_answer("GET", "/livez", None)
        return S3Account(endpoint=url, access_key=access_key, secret_key=secret_key)

    @contextlib.asynccontextmanager
    async def connect(self, account: S3Account) -> AsyncIterator[S3Client]:
        """Yield a client whose failures become `Problem`."""
        try:
            async with S3Client(account, attempts=3, internal=self._tls.context if self._tls else client_tls()) as s3:
                yield s3
        except S3Failed as error:
            raise _problem(
                error.code, str(error).rpartition(f"{error.code}: ")[2] if error.code else str(error)
            ) from None

    async def _first_answer(self, method: str, path: str, body: bytes | None) -> tuple[int, bytes, str]:
        why, headers = "no LightningStor server is running", {"content-type": "application/x-www-form-urlencoded"}
        for url in sorted(server.url for server in self._layout().servers.values() if server.url):
            try:
                tls = None if self._tls is None else self._tls.context
                answer = await fetch(
                    method, parse_url(url).below(path), body=body, headers=headers, timeout_s=_ANSWER_S, tls=tls
                )
            except PlasmaError as error:
                why = str(error)
                continue
            if answer.status < 500:
                return answer.status, answer.body, url
            why = f"{url} returned HTTP {answer.status}"
        raise Problem(UNAVAILABLE, why, hint="see `plasma s3 status`")


def presign(account: S3Account, path: S3Path, lasts_s: int, now_s: float) -> str:
    """Return a URL that downloads an object without further credentials, always as an attachment."""
    now = time.strftime(TIME_FORMAT, time.gmtime(now_s))
    scope = f"{now[:8]}/{account.region}/s3/aws4_request"
    query = {
        "X-Amz-Algorithm": ALGORITHM,
        "X-Amz-Credential": f"{account.access_key}/{scope}",
        "X-Amz-Date": now,
        "X-Amz-Expires": str(lasts_s),
        "X-Amz-SignedHeaders": "host",
        **({"X-Amz-Security-Token": account.session_token} if account.session_token else {}),
        "response-content-disposition": attachment(path.key),
    }
    has_dots = {".", ".."} & set(path.key.split("/"))  # Browsers would resolve these segments.
    target = (
        f"/{quote(path.bucket)}/{quote(path.key, safe='' if has_dots else '/')}?{urlencode(query, quote_via=quote)}"
    )
    canonical = canonical_request("GET", target, [("host", parse_url(account.endpoint).netloc)], UNSIGNED)
    signature = Signer(account.secret_key, now, scope).request(canonical)
    return f"{account.endpoint.rstrip('/')}{target}&X-Amz-Signature={signature}"


def attachment(key: str) -> str:
    """Return the Content-Disposition header that saves an object under the last part of its key (RFC 6266)."""
    return f"attachment; filename*=UTF-8''{quote(key.rstrip('/').rpartition('/')[2] or 'object', safe='')}"


def _problem(code: str, message: str) -> Problem:
    if code in _TRANSIENT:
        return Problem(UNAVAILABLE, message, outcome=ProblemOutcome.UNKNOWN)
    return Problem(_KINDS.get(code, INVALID), message)

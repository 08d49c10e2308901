"""The mapping of IAM errors to problem documents."""

from plasmacloud.base.problems import INVALID, NOT_FOUND, UNAUTHENTICATED, ProblemKind
from plasmacloud.common.http_api.problems import answer_refusals
from plasmacloud.iam.openid.metadata import ProviderFailed
from plasmacloud.iam.openid.provider_client import AuthorizationPending, SlowDown
from plasmacloud.iam.password_strength import WeakPassword
from plasmacloud.iam.passwords import TooManyLogins
from plasmacloud.iam.plans import BadPolicy, LoginRefused, NotFound
from plasmacloud.iam.second_factors import CodeRequired, TooManyCodes, WrongCode
from plasmacloud.identity.records import BadName

BUSY = ProblemKind("busy", 503, "Too many concurrent requests")
PROVIDER = ProblemKind("provider-failed", 502, "The OpenID provider is unreachable or sent an invalid response")
CODE_REQUIRED = ProblemKind("code-required", 401, "The login needs a code from the second factor")
WRONG_CODE = ProblemKind("wrong-code", 401, "The code is wrong or has been used")
TOO_MANY_CODES = ProblemKind("too-many-codes", 429, "Too many wrong codes")
PENDING = ProblemKind("authorization-pending", 400, "The user has not logged in yet; poll again")
TOO_FAST = ProblemKind("slow-down", 400, "Poll again, and add five seconds to the polling interval")

answer_refusal = answer_refusals(
    {
        BadName: INVALID,
        BadPolicy: INVALID,
        NotFound: NOT_FOUND,
        LoginRefused: UNAUTHENTICATED,
        CodeRequired: CODE_REQUIRED,
        WrongCode: WRONG_CODE,
        TooManyCodes: TOO_MANY_CODES,
        WeakPassword: INVALID,
        TooManyLogins: BUSY,
        ProviderFailed: PROVIDER,
        AuthorizationPending: PENDING,
        SlowDown: TOO_FAST,
    }
)
"""The exception handler for `IamError` and `BadName`."""

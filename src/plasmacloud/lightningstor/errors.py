"""S3 error codes and their HTTP statuses."""

from typing import Final

from plasmacloud.base.errors import PlasmaError

_STATUS: Final = {
    "AccessDenied": 403,
    "AccessForbidden": 403,
    "InvalidAccessKeyId": 403,
    "QuotaExceeded": 403,
    "RequestTimeTooSkewed": 403,
    "SignatureDoesNotMatch": 403,
    "MethodNotAllowed": 405,
    "BucketAlreadyExists": 409,
    "BucketAlreadyOwnedByYou": 409,
    "BucketNotEmpty": 409,
    "InvalidBucketState": 409,
    "NewerAtDestination": 409,
    "OperationAborted": 409,
    "ReplicationFenced": 409,
    "StaleFencingToken": 409,
    "MissingContentLength": 411,
    "PreconditionFailed": 412,
    "InvalidPartNumber": 416,
    "InvalidRange": 416,
    "InternalError": 500,
    "NotImplemented": 501,
    "ServiceUnavailable": 503,
    "SlowDown": 503,
    "InsufficientStorage": 507,
}


class S3Error(PlasmaError):
    """An S3 error, with ``headers`` for its response. Nothing was changed, unless the code is ``InternalError``."""

    def __init__(self, code: str, message: str, headers: dict[str, str] | None = None) -> None:
        super().__init__(message)
        self.code = code
        self.headers = headers or {}
        self.status = 404 if code.startswith("NoSuch") or code.endswith("NotFoundError") else _STATUS.get(code, 400)


def not_implemented(what: str) -> S3Error:
    """Return a NotImplemented error. Unsupported features are always rejected, never ignored."""
    return S3Error("NotImplemented", f"LightningStor does not support {what}")


def no_such_bucket(name: str) -> S3Error:
    return S3Error("NoSuchBucket", f"there is no bucket {name}")

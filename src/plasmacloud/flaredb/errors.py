"""FlareDB errors, with the status codes and error types of the Prometheus API."""

from plasmacloud.base.errors import ExitCode, PlasmaError


class MetricsError(PlasmaError):
    """Base class of FlareDB errors.

    ``status`` is the HTTP status; senders retry if it is 500 or above. ``kind`` is the Prometheus ``errorType``.
    """

    status, kind = 422, "execution"


class BadData(MetricsError):
    """The request is invalid."""

    status, kind = 400, "bad_data"


class NoSuchTenant(MetricsError):
    """The tenant does not exist. Only an operator can create tenants."""

    status, kind = 404, "not_found"

    def __init__(self, name: str) -> None:
        super().__init__(f"tenant {name!r} does not exist", hint="list the tenants with: plasma flaredb tenant list")


class SenderFenced(MetricsError):
    """A site has forwarded samples although another site was promoted."""

    status, kind = 412, "fenced"


class TooManySamples(MetricsError):
    """The query exceeds the limit on the number of samples."""

    def __init__(self, most: int, what: str = "samples") -> None:
        super().__init__(f"the query needs more than {most} {what}: select fewer series or a shorter time range")


class RegionUnavailable(MetricsError):
    """A region or store is temporarily unable to serve the request. Retrying is safe."""

    status, kind = 503, "unavailable"
    exit_code = ExitCode.UNAVAILABLE

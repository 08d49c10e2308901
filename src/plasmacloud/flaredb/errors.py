"""What a caller is told, as Prometheus' API has it."""

from plasmacloud.base.errors import ExitCode, PlasmaError


class MetricsError(PlasmaError):
    """``status``: of HTTP; senders repeat what gets one of 500 or more. ``kind``: the ``errorType``."""

    status, kind = 422, "execution"


class BadData(MetricsError):
    """The request is wrong."""

    status, kind = 400, "bad_data"


class NoSuchTenant(MetricsError):
    """Tenants are made by the operator."""

    status, kind = 404, "not_found"

    def __init__(self, name: str) -> None:
        super().__init__(f"there is no tenant {name!r}", hint="plasma flaredb tenant --help")


class TooMuch(MetricsError):
    """More samples than one answer may be made of."""

    def __init__(self, most: int) -> None:
        super().__init__(f"the query needs more than {most} samples: ask for fewer series or a shorter time")


class RegionUnavailable(MetricsError):
    """Not here, or not now. Asking again is safe."""

    status, kind = 503, "unavailable"
    exit_code = ExitCode.UNAVAILABLE

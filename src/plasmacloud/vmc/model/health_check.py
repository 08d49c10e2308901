"""Health checks of guests: their notation, and the rule that decides when a guest has hung."""

import ipaddress
from typing import Final, NamedTuple

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.units import parse_duration
from plasmacloud.vmc.model.devices import Health

DEFAULT_TIMEOUT_S: Final = 60.0
_MIN_TIMEOUT_S: Final = 3.0
_LONGEST_INTERVAL_S: Final = 5.0
_FAILURES_SHOWN: Final = 2
_HINT: Final = "use agent, tcp:PORT or tcp:ADDRESS:PORT, optionally followed by ,timeout=2m"


class HealthCheck(NamedTuple):
    """A parsed check. Without a ``port`` it asks the guest agent. Without an ``address`` it uses the first NIC's."""

    address: str = ""
    port: int = 0
    timeout_s: float = DEFAULT_TIMEOUT_S

    @property
    def interval_s(self) -> float:
        return min(_LONGEST_INTERVAL_S, self.timeout_s / 3)

    def __str__(self) -> str:
        return f"TCP port {self.port}" if self.port else "the guest agent"


def parse_check(text: str) -> HealthCheck:
    """Parse `VmSpec.health_check`. Raises `ConfigError`."""
    what, has_timeout, timeout = text.partition(",timeout=")
    timeout_s = parse_duration(timeout) if has_timeout else DEFAULT_TIMEOUT_S
    if timeout_s < _MIN_TIMEOUT_S:
        raise ConfigError(f"the timeout of a health check must be at least {_MIN_TIMEOUT_S:g}s")
    if what == "agent":
        return HealthCheck(timeout_s=timeout_s)
    kind, _, target = what.partition(":")
    host, _, port = target.rpartition(":")
    try:
        address = ipaddress.ip_address(host.strip("[]")) if host else None
        if kind != "tcp" or not 0 < int(port) < 1 << 16:
            raise ValueError
    except ValueError:
        raise ConfigError(f"{text!r} is not a valid health check", hint=_HINT) from None
    if address is not None and (address.is_loopback or address.is_link_local or address.is_unspecified):
        raise ConfigError(f"{address} cannot be the address of a guest", hint="use the address of one of its NICs")
    return HealthCheck(str(address or ""), int(port), timeout_s)


class HealthTracker:
    """Judges a guest by the results of its checks.

    A guest has hung if it passed once since it booted, and has since failed for the whole timeout while it was able to
    run. So a slow boot, an installer or a wrong check never causes a loop of resets.
    """

    def __init__(self, *, has_passed: bool = False) -> None:
        self._has_passed = has_passed
        self._failures = 0
        self._failing_since_s: float | None = None

    @property
    def health(self) -> Health:
        if not self._has_passed:
            return "starting"
        return "unhealthy" if self._failures >= _FAILURES_SHOWN else "healthy"

    def observe(self, now_s: float, *, passed: bool) -> None:
        self._has_passed |= passed
        self._failures = 0 if passed else self._failures + 1
        if passed:
            self._failing_since_s = None
        elif self._failing_since_s is None:
            self._failing_since_s = now_s

    def excuse(self) -> None:
        """Restart the timeout, because the guest was paused, frozen or waiting for its storage."""
        self._failing_since_s = None

    def has_hung(self, now_s: float, timeout_s: float) -> bool:
        return self._has_passed and self._failing_since_s is not None and now_s - self._failing_since_s >= timeout_s

"""Endpoint parsing and selection. The code is pure: time and randomness are passed in.

List order gives no priority. A client starts at a random endpoint to spread the load, then stays with the one that last
responded, because that connection is already open. A failed endpoint is skipped with exponential backoff. If all
endpoints are in backoff, all are tried, in the order in which their backoff ends.
"""

import random
from collections.abc import Sequence

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.waiting import backoff_s

DEFAULT_PORT = 2379


class Endpoint(msgspec.Struct, frozen=True):
    """A server's client address, and whether it uses TLS."""

    host: str
    port: int
    secure: bool = False

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def url(self) -> str:
        """The endpoint with its scheme, in a form that `parse_endpoint` accepts."""
        return f"{'https' if self.secure else 'http'}://{self}"


def parse_endpoint(text: str, *, secure: bool = False) -> Endpoint:
    """Parse ``host:port``, ``host`` or ``[v6]:port``, optionally prefixed with ``http://`` or ``https://``.

    ``secure`` means that the caller has certificates: TLS is then the default and ``http://`` is an error. Raises
    `ConfigError` for an invalid endpoint.
    """
    hint = "write host:port, such as 127.0.0.1:2379"
    rest = text.strip()
    scheme, separator, behind = rest.partition("://")
    if separator:
        if scheme not in ("http", "https"):
            raise ConfigError(f"endpoint {text!r}: unknown scheme {scheme!r}", hint=hint)
        if scheme == "http" and secure:
            raise ConfigError(
                f"endpoint {text!r} does not use TLS, but certificates are given",
                hint="use https://, or omit the certificates",
            )
        secure = scheme == "https"
        rest = behind.removesuffix("/")
    if rest.startswith("["):
        host, bracket, port_text = rest[1:].partition("]")
        if not bracket or (port_text and not port_text.startswith(":")):
            raise ConfigError(f"endpoint {text!r} is not a valid address", hint=hint)
        port_text = port_text[1:]
    elif rest.count(":") > 1:
        raise ConfigError(f"endpoint {text!r}: an IPv6 address needs brackets", hint="write [::1]:2379")
    else:
        host, _, port_text = rest.partition(":")
    if not host or any(c.isspace() or c == "/" for c in host):
        raise ConfigError(f"endpoint {text!r} has no host", hint=hint)
    if not port_text:
        return Endpoint(host, DEFAULT_PORT, secure)
    if not (port_text.isascii() and port_text.isdigit() and 0 < int(port_text) < 65536):
        raise ConfigError(f"endpoint {text!r}: {port_text!r} is not a port", hint=hint)
    return Endpoint(host, int(port_text), secure)


class EndpointState(msgspec.Struct):
    """The observed health of one endpoint. ``retry_at`` is the loop time at which its backoff ends."""

    endpoint: Endpoint
    failures: int = 0
    retry_at: float = 0.0
    last_error: str = ""


class EndpointPool:
    """Tracks endpoint failures and decides the order of attempts. Reports about unknown endpoints are ignored."""

    def __init__(
        self, endpoints: Sequence[Endpoint], rng: random.Random, *, backoff_first: float, backoff_max: float
    ) -> None:
        if not endpoints:
            raise ConfigError("no endpoints given", hint="specify at least one host:port")
        self._states = {endpoint: EndpointState(endpoint) for endpoint in endpoints}
        self._ring = list(self._states)
        self._next = rng.randrange(len(self._ring))
        self._rng = rng
        self._backoff_first = backoff_first
        self._backoff_max = backoff_max

    def __len__(self) -> int:
        return len(self._ring)

    @property
    def states(self) -> list[EndpointState]:
        """The state of each endpoint, in the order given."""
        return list(self._states.values())

    def replace(self, endpoints: Sequence[Endpoint]) -> None:
        """Replace the endpoints with a non-empty list, keeping the state of those that remain."""
        assert endpoints
        current = self._ring[self._next]
        self._states = {endpoint: self._states.get(endpoint) or EndpointState(endpoint) for endpoint in endpoints}
        self._ring = list(self._states)
        self._next = self._ring.index(current) if current in self._states else self._rng.randrange(len(self._ring))

    def order(self, now: float) -> list[Endpoint]:
        """Return the endpoints to try, in order; never empty. Those in backoff are omitted unless all are."""
        ring = self._ring[self._next :] + self._ring[: self._next]
        ready = [endpoint for endpoint in ring if self._states[endpoint].retry_at <= now]
        return ready or sorted(ring, key=lambda endpoint: self._states[endpoint].retry_at)

    def record_success(self, endpoint: Endpoint) -> None:
        """Record a response: clear the endpoint's failures and try it first from now on."""
        if (state := self._states.get(endpoint)) is None:
            return
        state.failures, state.retry_at, state.last_error = 0, 0.0, ""
        self._next = self._ring.index(endpoint)

    def record_unavailable(self, endpoint: Endpoint, problem: str) -> None:
        """Record that the endpoint responded but cannot serve requests now, and move on to the next one."""
        if (state := self._states.get(endpoint)) is None:
            return
        state.last_error = problem
        self._next = (self._ring.index(endpoint) + 1) % len(self._ring)

    def record_failure(self, endpoint: Endpoint, now: float, problem: str) -> None:
        """Record that the endpoint was unreachable or unresponsive, and put it in backoff."""
        if (state := self._states.get(endpoint)) is None:
            return
        state.failures += 1
        longest = backoff_s(state.failures - 1, self._backoff_first, self._backoff_max)
        state.retry_at = now + longest * self._rng.uniform(0.8, 1.0)
        state.last_error = problem
        if self._ring[self._next] == endpoint:
            self._next = (self._next + 1) % len(self._ring)

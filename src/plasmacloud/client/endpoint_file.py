"""Endpoints read from a file, given as ``@/var/lib/plasma/endpoints`` instead of ``host:port``.

Cluster membership can change while a client runs. When the file is rewritten, with one endpoint per line, every client
that uses it switches to the new list. An update that is unreadable or empty is ignored.
"""

import random
from collections.abc import Callable, Sequence
from pathlib import Path

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.text_file import decode_text
from plasmacloud.base.logging import get_logger
from plasmacloud.client.endpoints import Endpoint, EndpointPool

SIGN = "@"
"""The prefix that marks an endpoint argument as a file name."""
_CHECK_INTERVAL_S = 1.0

log = get_logger("client")

Parse = Callable[[str], Endpoint]


class EndpointFile:
    """A file that lists endpoints. ``parse`` parses one endpoint or raises `ConfigError`."""

    def __init__(self, path: Path, parse: Parse) -> None:
        self._path = path
        self._parse = parse
        self._stamp: tuple[int, int, int] | None = None

    def read(self) -> tuple[Endpoint, ...]:
        """Return the endpoints in the file. Raises `ConfigError` if it is unreadable, invalid or empty."""
        try:
            status = self._path.stat()
            text = decode_text(self._path.read_bytes())
        except (OSError, UnicodeError) as error:
            raise ConfigError(
                f"cannot read the endpoints in {self._path}: {getattr(error, 'strerror', None) or error}",
                hint="run as root on a host where `plasma server` has run, or select a cluster with --endpoints",
            ) from error
        self._stamp = (status.st_mtime_ns, status.st_ino, status.st_size)
        found = tuple(dict.fromkeys(self._parse(line) for line in text.split()))
        if not found:
            raise ConfigError(f"{self._path} lists no endpoints", hint="write one host:port per line")
        return found

    def read_if_changed(self) -> tuple[Endpoint, ...]:
        """Return the endpoints if the file has changed since the last read and is valid, otherwise an empty tuple."""
        try:
            status = self._path.stat()
            if self._stamp == (status.st_mtime_ns, status.st_ino, status.st_size):
                return ()
            return self.read()
        except (OSError, ConfigError) as error:
            log.warning("cannot reload the endpoints file; keeping the previous endpoints", reason=str(error))
            return ()


class FileEndpointPool(EndpointPool):
    """An endpoint pool that reloads its endpoints from a file."""

    def __init__(
        self,
        endpoints: Sequence[Endpoint],
        rng: random.Random,
        *,
        backoff_first: float,
        backoff_max: float,
        file: EndpointFile,
    ) -> None:
        super().__init__(endpoints, rng, backoff_first=backoff_first, backoff_max=backoff_max)
        self._file = file
        self._checked_at = float("-inf")

    def order(self, now: float) -> list[Endpoint]:
        """Return the endpoints to try, checking the file for changes at most once a second."""
        if now - self._checked_at >= _CHECK_INTERVAL_S:
            self._checked_at = now
            if found := self._file.read_if_changed():
                self.replace(found)
        return super().order(now)

"""The roster of a closed cluster: the public keys of its current machines.

A signature of the cluster's CA does not make a certificate's holder a machine, because people and former machines have
such certificates too. Each machine of a closed cluster therefore keeps the roster in a file beside its certificate:
``n1.machines`` beside ``n1.crt``. `plasma server` copies it from the store, and the file lets servers decide during a
store outage. Each line has the SHA-256 of a public key and the machine's name.

A certificate without such a file belongs to a standalone server or to an open cluster. A process that has read a roster
keeps enforcing it if the file disappears.
"""

import functools
import math
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from plasmacloud.base.files.durable_file import write_durably

_LOOK_EVERY_S: Final = 0.25


def roster_file(certificate: Path) -> Path:
    """Return the path of the roster that belongs to a machine's certificate."""
    return certificate.with_suffix(".machines")


def read_roster(file: Path) -> dict[str, str]:
    """Return the machines' names by key. Raises `OSError`."""
    lines = (line.split() for line in file.read_text(errors="replace").splitlines())
    return {words[0]: words[1] for words in lines if len(words) == 2}


def write_roster(file: Path, machines: Mapping[str, str]) -> None:
    """Replace the roster atomically with these names by key. Raises `OSError`."""
    write_durably(file, "".join(f"{key} {name}\n" for key, name in sorted(machines.items())).encode())


class MachineRoster:
    """Follows a roster file, which need not exist yet. It may be used from any thread."""

    def __init__(self, file: Path | None, clock: Callable[[], float] = time.monotonic) -> None:
        self._file = file
        self._clock = clock
        self._next_look_s = -math.inf
        self._stamp: tuple[int, int, int] | None = None
        self._machines: Mapping[str, str] | None = None

    @property
    def closed(self) -> bool:
        """Whether this server belongs to a closed cluster."""
        return self.current() is not None

    def machine_of(self, certificate: bytes | None) -> str:
        """Return the name of the current machine that holds a DER certificate, or "". TLS must have verified it."""
        if not certificate or (machines := self.current()) is None:
            return ""
        key = _key_of(certificate)
        if key not in machines:  # The machine may have joined a moment ago.
            self._look()
        return (self._machines or {}).get(key, "")

    def admits(self, certificate: bytes | None) -> bool:
        """Return whether a verified DER certificate may use a port that a closed cluster reserves for its machines."""
        return not self.closed or bool(self.machine_of(certificate))

    def current(self) -> Mapping[str, str] | None:
        """Return the names by key, or None without a roster. The result is the same object until the file changes."""
        if (now_s := self._clock()) >= self._next_look_s:
            self._look()
            self._next_look_s = now_s + _LOOK_EVERY_S
        return self._machines

    def _look(self) -> None:
        if self._file is None:
            return
        try:
            status = self._file.stat()
        except OSError:
            return
        stamp = (status.st_mtime_ns, status.st_ino, status.st_size)
        if stamp != self._stamp:
            try:
                self._machines, self._stamp = read_roster(self._file), stamp
            except OSError:  # An unreadable roster must not open the cluster.
                self._machines = self._machines or {}


_store_certificates: list[Path] = []


def serve_as(certificate: Path | None) -> None:
    """Declare the certificate with which this server process connects to the store.

    Its roster then also applies to listeners without TLS or with another certificate, such as one from a public CA.
    """
    _store_certificates[:] = [] if certificate is None else [certificate]


def roster_of(certificate: Path | None) -> MachineRoster:
    """Return the roster for a listener that has this certificate, or no certificate."""
    own = _roster_beside(certificate)
    return _roster_beside(_store_certificates[0]) if _store_certificates and not own.closed else own


@functools.cache
def _roster_beside(certificate: Path | None) -> MachineRoster:
    return MachineRoster(None if certificate is None else roster_file(certificate))


@functools.lru_cache(maxsize=256)
def _key_of(certificate: bytes) -> str:
    from plasmacloud.base.pki import key_digest  # Servers without TLS need not load `cryptography`.

    try:
        return key_digest(certificate)
    except ValueError:
        return ""

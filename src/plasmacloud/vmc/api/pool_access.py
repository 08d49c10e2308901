"""What a route needs to work with storage servers."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.common.http_api.idempotency import IdempotencyCache


def _ignore(*_report: object) -> None:
    pass


@dataclass
class PoolAccess:
    """The client certificate for storage servers that require TLS, and the responses that can be replayed.

    A command that serves its own request observes a copy through ``progress`` and ``say``. It also passes
    ``connect``, which reaches a separate metadata store with the command's credentials.
    """

    tls: TlsFiles | None
    progress: Callable[[int, int], None] = _ignore
    say: Callable[[str], None] = _ignore
    replies: IdempotencyCache = field(default_factory=IdempotencyCache)
    connect: Callable[[Sequence[str]], Client] | None = None

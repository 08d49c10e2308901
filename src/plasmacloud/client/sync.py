"""A blocking client for code that does not run an event loop.

The event loop runs in its own thread, so connections are maintained (pings answered, closures noticed) between calls
and any number of threads can share one client. A call interrupted by Ctrl-C is also cancelled on the loop.
"""

import asyncio
import math
import threading
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager
from functools import wraps
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from plasmacloud.base.keys import Key
from plasmacloud.base.tls import ClientTls
from plasmacloud.client.auth import Auth
from plasmacloud.client.calls import RetryPolicy
from plasmacloud.client.client import DEFAULT_TIMEOUT_S, Client, EndpointHealth
from plasmacloud.client.election import Election, Leader, Leadership
from plasmacloud.client.errors import NotExecuted

P = ParamSpec("P")
T = TypeVar("T")

_CLOSE_GRACE_S = 5.0
_POLL_INTERVAL_S = 0.25
"""How often a waiting thread wakes up, because a Ctrl-C just before the wait begins would not interrupt it."""


def _iterating(
    call: Callable[Concatenate[Client, P], AsyncIterator[T]],
) -> Callable[Concatenate["SyncClient", P], Iterator[T]]:
    """Wrap a `Client` method that returns an async iterator as a blocking iterator."""

    def iterating(self: "SyncClient", /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        items: Any = call(self._client, *args, **kwargs)
        try:
            while (item := self._wait(_next_or_none(items))) is not None:
                yield item
        finally:
            self._wait(items.aclose())

    return _described(iterating, call)


def _entering(
    call: Callable[Concatenate[Client, P], AbstractAsyncContextManager[T]],
) -> Callable[Concatenate["SyncClient", P], AbstractContextManager[T]]:
    """Wrap a `Client` method for a plain ``with``. The result can be polled (``lost.is_set()``) but not awaited."""

    def entering(self: "SyncClient", /, *args: P.args, **kwargs: P.kwargs) -> AbstractContextManager[T]:
        return self._entered(call(self._client, *args, **kwargs))

    return _described(entering, call)


def _described(method: T, original: Callable[..., Any]) -> T:
    """Copy the name and docstring of ``original`` to ``method``."""
    for name in ("__name__", "__qualname__", "__doc__"):
        setattr(method, name, getattr(original, name))
    return method


async def _next_or_none(pages: Any) -> Any:
    return await anext(pages, None)


class SyncClient:
    """A blocking version of `Client`, with the same methods, arguments and errors. Close it, or use ``with``.

    Mirrors need an event loop and are available only on `Client`.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str],
        *,
        timeout: float = DEFAULT_TIMEOUT_S,
        retry: RetryPolicy | None = None,
        tls: ClientTls | None = None,
        user: tuple[str, str] | None = None,
    ) -> None:
        self._client = Client(endpoints, timeout=timeout, retry=retry, tls=tls, user=user)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name="plasma-client", daemon=True)
        self._thread.start()
        client = self._client
        self.put = self._blocking(client.put)
        self.get = self._blocking(client.get)
        self.get_columns = self._blocking(client.get_columns)
        self.get_columns_if = self._blocking(client.get_columns_if)
        self.get_each = self._blocking(client.get_each)
        self.delete = self._blocking(client.delete)
        self.txn = self._blocking(client.txn)
        self.compact = self._blocking(client.compact)
        self.lease_grant = self._blocking(client.lease_grant)
        self.lease_revoke = self._blocking(client.lease_revoke)
        self.lease_keep_alive = self._blocking(client.lease_keep_alive)
        self.lease_time_to_live = self._blocking(client.lease_time_to_live)
        self.leases = self._blocking(client.leases)
        self.member_list = self._blocking(client.member_list)
        self.member_add = self._blocking(client.member_add)
        self.member_remove = self._blocking(client.member_remove)
        self.member_update = self._blocking(client.member_update)
        self.member_promote = self._blocking(client.member_promote)
        self.add_member = self._blocking(client.add_member)
        self.rebuild_member = self._blocking(client.rebuild_member)
        self.cluster_view = self._blocking(client.cluster_view)
        self.hash_kv = self._blocking(client.hash_kv)
        self.status = self._blocking(client.status)
        self.health = self._blocking(client.health)
        self.alarms = self._blocking(client.alarms)
        self.move_leader = self._blocking(client.move_leader)
        self.authenticate = self._blocking(client.authenticate)
        self.auth = SyncAuth(self, client.auth)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The current endpoints, as ``host:port``."""
        return self._client.endpoints

    def endpoint_health(self) -> list[EndpointHealth]:
        """Return the health of each endpoint, as observed by recent calls."""
        return self._client.endpoint_health()

    scan = _iterating(Client.scan)
    watch = _iterating(Client.watch)
    snapshot = _iterating(Client.snapshot)
    lease = _entering(Client.lease)
    lock = _entering(Client.lock)

    def election(self, name: Key) -> "SyncElection":
        """Return the election called ``name``, compatible with `etcdctl elect NAME`. See `Election.lead`."""
        return SyncElection(self, self._client.election(name))

    def close(self) -> None:
        """Close all connections and stop the background thread. A second call does nothing."""
        if self._loop.is_closed():
            return
        try:
            self._wait(self._client.close(), _CLOSE_GRACE_S)
        finally:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        try:
            self._loop.run_forever()
            left = asyncio.all_tasks(self._loop)
            for task in left:
                task.cancel()
            self._loop.run_until_complete(asyncio.gather(*left, return_exceptions=True))
        finally:
            self._loop.close()

    def _blocking(self, call: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, T]:
        """Wrap a coroutine function so that it blocks until the result is available."""

        @wraps(call)
        def blocking(*args: P.args, **kwargs: P.kwargs) -> T:
            return self._wait(call(*args, **kwargs))

        return blocking

    @contextmanager
    def _entered(self, block: AbstractAsyncContextManager[T]) -> Iterator[T]:
        """Adapt an asynchronous context manager to a plain ``with``."""
        entered = self._wait(block.__aenter__())
        try:
            yield entered
        finally:
            self._wait(block.__aexit__(None, None, None))

    def _wait(self, work: Coroutine[Any, Any, T], timeout: float | None = None) -> T:
        """Run ``work`` on the loop and return its result. ``timeout`` is for work without a deadline of its own."""
        if self._loop.is_closed():
            work.close()
            raise NotExecuted("the client is closed")
        future: Future[T] = asyncio.run_coroutine_threadsafe(work, self._loop)
        end_s = math.inf if timeout is None else time.monotonic() + timeout
        try:
            while True:
                try:
                    return future.result(min(_POLL_INTERVAL_S, max(0.0, end_s - time.monotonic())))
                except TimeoutError:
                    if future.done():
                        return future.result()
                    if time.monotonic() >= end_s:
                        raise
        except BaseException:
            future.cancel()
            raise


class SyncElection:
    """A blocking version of `Election`. Created by `SyncClient.election`."""

    def __init__(self, client: SyncClient, election: Election) -> None:
        self._client = client
        self._election = election

    def lead(self, value: Key = b"", ttl_s: int = 3) -> AbstractContextManager[Leadership]:
        """Wait to be elected, then lead until the ``with`` block exits. See `Election.lead`."""
        return self._client._entered(self._election.lead(value, ttl_s))

    def leader(self, *, timeout: float | None = None) -> Leader | None:
        """Return the current leader, or None if there is none."""
        return self._client._wait(self._election.leader(timeout=timeout))


class SyncAuth:
    """A blocking version of `Auth`."""

    def __init__(self, client: SyncClient, auth: Auth) -> None:
        self.enable = client._blocking(auth.enable)
        self.disable = client._blocking(auth.disable)
        self.status = client._blocking(auth.status)
        self.user_add = client._blocking(auth.user_add)
        self.user_delete = client._blocking(auth.user_delete)
        self.user_change_password = client._blocking(auth.user_change_password)
        self.user_grant_role = client._blocking(auth.user_grant_role)
        self.user_revoke_role = client._blocking(auth.user_revoke_role)
        self.user_list = client._blocking(auth.user_list)
        self.user_get = client._blocking(auth.user_get)
        self.role_add = client._blocking(auth.role_add)
        self.role_delete = client._blocking(auth.role_delete)
        self.role_list = client._blocking(auth.role_list)
        self.role_get = client._blocking(auth.role_get)
        self.role_grant_permission = client._blocking(auth.role_grant_permission)
        self.role_revoke_permission = client._blocking(auth.role_revoke_permission)

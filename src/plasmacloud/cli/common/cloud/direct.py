"""Access to a cluster for a user who can reach its store. It needs neither an API server nor an identity server.

Modules that only few commands need are imported where they are used, so that the other commands start quickly.
"""

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TYPE_CHECKING, Any, TypeVar, cast

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.cli.common.cloud.interface import Cloud, LiveHealth, LiveState
from plasmacloud.cli.common.cloud.transport import ApiRefused, Query, Transport
from plasmacloud.identity.actor import UNRESTRICTED
from plasmacloud.identity.projects import project_of, short_name
from plasmacloud.operations.api.state import Part, prefixes_of
from plasmacloud.operations.api.state_reader import follow_vm, read_state
from plasmacloud.vmc.service.console_location import VmLocation, locate_vm

if TYPE_CHECKING:
    from websockets.asyncio.client import ClientConnection

    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client
    from plasmacloud.vmc.storage.shared.images.volume_io import ExportSource


T = TypeVar("T")


class LocalTransport(Transport):
    """Serves requests with the API's own route handlers, in this process."""

    def __init__(self, client: "Client", tls: "TlsFiles | None") -> None:
        self._client = client
        self._tls = tls

    async def call(
        self, method: str, path: str, kind: type[T], body: object = None, *, query: Query | None = None, **options: Any
    ) -> T:
        """Serve a request. The options are ``follower`` and those of `PoolAccess`."""
        if path == "/v1/state":
            return cast(T, await read_state(self._client, UNRESTRICTED, **cast(dict[str, Any], query)))
        from plasmacloud.base.problems import Problem
        from plasmacloud.operations.api.local import serve_request
        from plasmacloud.vmc.api.pool_access import PoolAccess

        pools = PoolAccess(
            self._tls, **{name: options[name] for name in options.keys() & {"progress", "say", "connect"}}
        )
        try:
            response = await serve_request(
                self._client, pools, method, path, query or {}, body, options.get("follower")
            )
        except Problem as problem:
            field, rule = (str(problem.more.get(each, "")) for each in ("field", "rule"))
            refused = ApiRefused(str(problem), problem.kind.name, problem.hint, field, rule)
            # The service's error is more precise than its status.
            if isinstance(problem.__context__, PlasmaError) and not field:
                refused.exit_code = problem.__context__.exit_code
            raise refused from None
        return msgspec.json.decode(response, type=kind)

    async def upload(self, path: str, kind: type[T], data: AsyncIterator[bytes], size_bytes: int, query: Query) -> T:
        from plasmacloud.operations.api.local import Upload

        return await self.call("PUT", path, kind, Upload(data, size_bytes), query=query)


class DirectCloud(Cloud):
    """A cluster whose store the user can reach. ``tls`` is presented to storage servers and hosts."""

    def __init__(self, client: "Client", tls: "TlsFiles | None") -> None:
        self._client = client
        self._tls = tls
        self._api = LocalTransport(client, tls)

    def mirror(self, *parts: Part, vm: str = "") -> AbstractAsyncContextManager[LiveState]:
        return follow_vm(self._client, parts, vm) if vm else self._client.mirror(prefixes_of(parts))

    def follow_health(self) -> AbstractAsyncContextManager[LiveHealth]:
        from plasmacloud.operations.health.snapshot_watcher import follow

        return follow(self._client)

    async def locate(self, vm: str, *, last: bool = False) -> VmLocation:
        return await locate_vm(self._client, vm, last=last)

    @asynccontextmanager
    async def open_disk(self, vm: str, snapshot: str, disk: str) -> "AsyncIterator[tuple[ExportSource, str]]":
        from plasmacloud.operations.api.local_audit import audited
        from plasmacloud.vmc.service.snapshots.copies import open_volume

        async with (
            audited(self._client, f"vm.export {project_of(vm)}/{short_name(vm)}"),
            open_volume(self._client, vm, self._tls, snapshot=snapshot, disk=disk) as (volumes, volume),
        ):
            volumes.skips_bad = True
            yield volumes, volume

    async def open_socket(self, vm: str, place: VmLocation, what: str) -> "ClientConnection":
        from plasmacloud.vmc.service.host_connection import connect_to_host

        return await connect_to_host(place, f"/v1/vms/{vm}/{what}", self._tls)

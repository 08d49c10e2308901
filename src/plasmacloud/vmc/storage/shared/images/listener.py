"""The TCP server that speaks `protocol` for any kind of pool. It publishes its address in the store."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

import msgspec

from plasmacloud.base.address import Address
from plasmacloud.base.errors import ConfigError, ExitCode, PlasmaError
from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.tls import ServerTls
from plasmacloud.client import Client, ClientError, Unavailable
from plasmacloud.vmc.model.records import IMAGE_SERVERS, ImageServer, encode_record
from plasmacloud.vmc.storage.shared.images import streams
from plasmacloud.vmc.storage.shared.images.protocol import Answer, Request, kind_of
from plasmacloud.vmc.storage.shared.images.session import Session

_LEASE_S: Final = 3
_RETRY_S: Final = 0.5

Handler = Callable[[Request, Session], Awaitable[Answer]]
"""Carries out a request, and returns its last response. Raises `PlasmaError` and `OSError`."""

log = get_logger("pool")


@contextlib.asynccontextmanager
async def serving_requests(
    client: Client, record: ImageServer, handler: Handler, *, listen: Address, advertise: Address, tls: ServerTls | None
) -> AsyncIterator[None]:
    """Serve each request in its own task until the block ends, and publish ``record``. Raises `ConfigError`."""
    busy: set[asyncio.Task[None]] = set()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        busy.add(task)
        try:
            session = Session(reader, writer)
            await session.respond(await _answer(handler, await session.receive(Request), session))
        except (OSError, EOFError, ValueError) as error:  # The client disconnected, or does not speak this protocol.
            log.debug("an image request was aborted", problem=str(error))
        except asyncio.CancelledError:
            pass  # The server is stopping; asyncio would log the cancellation as an error.
        finally:
            busy.discard(task)
            writer.close()

    try:
        server = await streams.listen(serve, listen.host, listen.port, None if tls is None else tls.context)
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno and error.errno > 0 else str(error)
        where = f"{listen.host}, port {listen.port}" if listen.port else listen.host
        hint = "check that the address belongs to this machine and that --image-port is free"
        raise ConfigError(f"cannot listen for image imports on {where}: {reason}", hint=hint) from error
    address = str(Address(advertise.host, advertise.port or server.sockets[0].getsockname()[1]))
    record = msgspec.structs.replace(record, address=address, tls=tls is not None)
    registration = asyncio.create_task(_register(client, record))
    try:
        yield
    finally:
        server.close()
        await cancel_all(registration, *busy)


async def _answer(handler: Handler, request: Request, session: Session) -> Answer:
    try:
        return await handler(request, session)
    except PlasmaError as error:
        return Answer(
            problem=str(error),
            kind=kind_of(error),
            hint=error.hint or "",
            store_unavailable=isinstance(error, Unavailable),
            outcome_unknown=error.exit_code is ExitCode.OUTCOME_UNKNOWN,
        )
    except OSError as error:
        if isinstance(error, ConnectionError | TimeoutError):
            raise
        return Answer(problem=f"cannot access the pool's directory: {error.strerror or error}")


async def _register(client: Client, server: ImageServer) -> None:
    """Keep the server's address registered in the store."""
    record = encode_record(server)
    while True:
        with contextlib.suppress(ClientError):
            async with client.lease(failure_timeout_s(_LEASE_S)) as lease:
                await client.put(f"{IMAGE_SERVERS}{server.pool}/{server.address}", record, lease=lease.id)
                await lease.lost.wait()
        await asyncio.sleep(_RETRY_S)

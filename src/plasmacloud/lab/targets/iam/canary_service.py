"""A deliberately fragile service that checks every token with an identity server, and so fails with those servers.

Run it as ``python -m plasmacloud.lab.targets.iam.canary_service --listen HOST:PORT --servers HOST:PORT,…``. The lab
must fail it.
"""

import argparse
import asyncio
from collections.abc import Sequence
from http import HTTPStatus
from typing import Final

from plasmacloud.base.address import Address, parse_address
from plasmacloud.lab.engine.etcd_connection import AttemptFailed
from plasmacloud.lab.engine.http_connection import HttpLink

_TIMEOUT_S: Final = 1.0


async def authenticate(servers: Sequence[Address], authorization: str) -> HTTPStatus:
    """Return the status that the first responding identity server gives for the token."""
    for server in servers:
        link = HttpLink(server.host, server.port)
        try:
            answer = await link.send("GET", "/v1/whoami", {"authorization": authorization}, b"", timeout=_TIMEOUT_S)
        except AttemptFailed:
            continue
        finally:
            link.drop()
        return HTTPStatus(answer.status)
    return HTTPStatus.SERVICE_UNAVAILABLE


async def serve(listen: Address, servers: Sequence[Address]) -> None:
    """Serve one request per connection until killed."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            request, *lines = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").splitlines()
            headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
            status = HTTPStatus.OK
            if " /livez " not in request:
                status = await authenticate(servers, headers.get("authorization", ""))
            head = f"HTTP/1.1 {status.value} {status.phrase}\r\nconnection: close\r\ncontent-length: 2\r\n\r\n[]"
            writer.write(head.encode())
            await writer.drain()
        except (ConnectionError, asyncio.IncompleteReadError):
            pass  # the client disconnected
        finally:
            writer.close()

    server = await asyncio.start_server(answer, listen.host, listen.port)
    await server.serve_forever()


def main() -> None:
    parser = argparse.ArgumentParser(description="A deliberately fragile service that checks each token with IAM.")
    parser.add_argument("--listen", type=parse_address, required=True)
    parser.add_argument("--servers", required=True)
    arguments = parser.parse_args()
    asyncio.run(serve(arguments.listen, [parse_address(each) for each in arguments.servers.split(",")]))


if __name__ == "__main__":
    main()

"""Uploads objects and writes metric samples through all machines in turn, and reads back what was acknowledged.

It runs as a program on a machine, because the lab cannot reach the machines' addresses. Each acknowledged write is a
line in a journal. A write that fails may or may not have happened, and is not judged.
"""

import asyncio
import contextlib
import hashlib
import re
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.common.http_api.http_client import client_tls, fetch, parse_url
from plasmacloud.common.s3_protocol.accounts import S3Account, S3Path
from plasmacloud.common.s3_protocol.client import S3Client

BUCKET: Final = "uploads"
KINDS: Final = ("objects", "samples")
_S3_PORT, _METRICS_PORT = 9000, 7400
_MAX_WRITES: Final = 20_000
_PAUSE_S: Final = 0.5
_TIMEOUT_S: Final = 15.0


class Load(msgspec.Struct, frozen=True, kw_only=True):
    """Where to write. ``certificate`` is the path of the local machine's, beside its key and the CA's certificate."""

    addresses: list[str]
    certificate: str
    access_key: str
    secret_key: str
    journals: str

    def acknowledged(self, kind: str) -> list[int]:
        """Return the numbers of the acknowledged writes of one of `KINDS`."""
        journal = Path(self.journals, kind)
        return [int(line) for line in journal.read_text().split()] if journal.exists() else []


class _Clients:
    def __init__(self, load: Load) -> None:
        certificate = Path(load.certificate)
        self._tls = client_tls(
            ca=certificate.with_name("ca.crt"), cert=certificate, key=certificate.with_suffix(".key")
        )
        self._load = load

    async def write(self) -> None:
        await asyncio.gather(self._repeat("objects", self._upload), self._repeat("samples", self._write_sample))

    async def count_lost(self) -> dict[str, int]:
        objects = set(self._load.acknowledged("objects"))
        for number in sorted(objects):
            with contextlib.suppress(PlasmaError):
                async with self._s3(number + 1, attempts=3) as s3:
                    if await s3.ask("GET", S3Path(BUCKET, str(number))) == _body(number):
                        objects.remove(number)
        answer = msgspec.json.decode(await self._metrics(0, "GET", "/api/v1/query?query=lab_number[1d]"))
        stored = {int(float(value)) for series in answer["data"]["result"] for _, value in series["values"]}
        return {"objects": len(objects), "samples": len(set(self._load.acknowledged("samples")) - stored)}

    async def _repeat(self, kind: str, write: Callable[[int], Awaitable[None]]) -> None:
        with await asyncio.to_thread(Path(self._load.journals, kind).open, "a", buffering=1) as journal:
            for number in range(_MAX_WRITES):
                try:
                    await write(number)
                    journal.write(f"{number}\n")
                except PlasmaError as error:
                    sys.stderr.write(f"{time.strftime('%X')} {kind} {number}: {error}\n")
                await asyncio.sleep(_PAUSE_S)

    async def _upload(self, number: int) -> None:
        """Upload an object. Every other one is a multipart upload that another machine completes."""
        path = S3Path(BUCKET, str(number))
        async with self._s3(number) as s3, self._s3(number + 1) as other:
            if number % 2:
                await s3.ask("PUT", path, _body(number))
                return
            (upload,) = re.findall("<UploadId>(.*?)<", (await s3.ask("POST", path, uploads="")).decode())
            await s3.ask("PUT", path, _body(number), partNumber="1", uploadId=upload)
            etag = hashlib.md5(_body(number), usedforsecurity=False).hexdigest()
            part = f'<Part><PartNumber>1</PartNumber><ETag>"{etag}"</ETag></Part>'
            document = f"<CompleteMultipartUpload>{part}</CompleteMultipartUpload>".encode()
            if b"<Error>" in (answer := await other.ask("POST", path, document, uploadId=upload)):
                raise PlasmaError(answer.decode())

    async def _write_sample(self, number: int) -> None:
        await self._metrics(number, "POST", "/write", f"lab number={number} {time.time_ns()}\n".encode())

    async def _metrics(self, turn: int, method: str, target: str, body: bytes | None = None) -> bytes:
        url = parse_url(self._url(turn, _METRICS_PORT) + target)
        answer = await fetch(method, url, body=body, timeout_s=_TIMEOUT_S, tls=self._tls)
        if answer.status not in (200, 204):
            raise PlasmaError(f"status {answer.status}: {answer.body[:200]!r}")
        return answer.body

    def _s3(self, turn: int, attempts: int = 1) -> S3Client:
        load = self._load
        account = S3Account(endpoint=self._url(turn, _S3_PORT), access_key=load.access_key, secret_key=load.secret_key)
        return S3Client(account, attempts=attempts, timeout_s=_TIMEOUT_S, internal=self._tls)

    def _url(self, turn: int, port: int) -> str:
        return f"https://{self._load.addresses[turn % len(self._load.addresses)]}:{port}"


def _body(number: int) -> bytes:
    return hashlib.shake_128(str(number).encode()).digest(3 * 10 ** (1 + number % 5))


if __name__ == "__main__":
    _clients = _Clients(msgspec.json.decode(Path(sys.argv[2]).read_bytes(), type=Load))
    if sys.argv[1] == "write":
        asyncio.run(_clients.write())
    else:
        sys.stdout.buffer.write(msgspec.json.encode(asyncio.run(_clients.count_lost())))

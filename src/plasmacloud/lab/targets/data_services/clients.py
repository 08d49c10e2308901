"""Clients for `python_class` that store the lab's keys and values as S3 objects or as metric samples."""

import hashlib
import secrets
import time
from collections import defaultdict
from collections.abc import Mapping
from typing import Final
from urllib.parse import urlencode

from plasmacloud.base.checksum import crc32
from plasmacloud.common.s3_protocol.documents import document, fields, parse
from plasmacloud.common.s3_protocol.signing import TIME_FORMAT, Signer
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, AttemptOutcome
from plasmacloud.lab.engine.http_connection import Answer, HttpLink

ACCESS_KEY: Final = "lab"
SECRET_KEY: Final = secrets.token_hex(16)
_PART_BYTES: Final = 5 << 20
_SLOWEST_S: Final = 60.0
"""A generous request timeout; the caller enforces its own deadline."""


class _Connected:
    def __init__(self, host: str, port: int, _timeout: float = 0.0) -> None:
        self.host = f"{host}:{port}"
        self._link = HttpLink(host, port)

    async def send(self, method: str, target: str, headers: Mapping[str, str], body: bytes = b"") -> Answer:
        try:
            others = {name: value for name, value in headers.items() if name != "host"}
            return await self._link.send(method, target, others, body, timeout=_SLOWEST_S)
        except BaseException as error:
            self._link.drop()
            if isinstance(error, AttemptFailed) and error.known is AttemptOutcome.NOT_EXECUTED:
                raise ConnectionRefusedError(str(error)) from error
            raise

    def expect(self, answer: Answer, status: int) -> bytes:
        if answer.status != status:
            self._link.drop()
            raise OSError(f"{answer.status} {answer.body[:300]!r}")
        return answer.body

    async def close(self) -> None:
        self._link.drop()


class ObjectClient(_Connected):
    """Stores each value as an object of 100 bytes to 5 MiB derived from the value.

    One in eight uploads is multipart.
    """

    most_bytes = _PART_BYTES

    async def write(self, key: str, value: str) -> None:
        """Upload the object. Status 503 or 507 guarantees that nothing was written."""
        path, body = f"/lab/{key}", body_of(value, self.most_bytes)
        if crc32(value.encode()) % 8:
            await self._change("PUT", path, body)
            return
        path += f"?uploadId={parse(await self._change('POST', f'{path}?uploads')).findtext('UploadId')}"
        parts = []
        for number, at in enumerate(range(0, len(body), _PART_BYTES), 1):
            await self._change("PUT", f"{path}&partNumber={number}", part := body[at : at + _PART_BYTES])
            parts.append(fields(PartNumber=number, ETag=hashlib.md5(part, usedforsecurity=False).hexdigest()))
        await self._change("POST", path, document("CompleteMultipartUpload", fields(Part=parts)))

    async def read(self, key: str) -> str | None:
        """Return the key's value. An object with any altered byte yields a value that was never written."""
        answer = await self.ask("GET", f"/lab/{key}")
        if answer.status == 404:
            return None
        value = self.expect(answer, 200).partition(b"\n")[0][:200].decode(errors="replace")
        is_whole = answer.body == body_of(value, self.most_bytes)
        return value if is_whole else f"altered: {hashlib.sha256(answer.body).hexdigest()}"

    async def ask(self, method: str, target: str, body: bytes = b"") -> Answer:
        """Send a request whose signature covers the hash of its body."""
        return await self.send(
            method, target, self.signed(signer_at(), method, target, hashlib.sha256(body).hexdigest()), body
        )

    def signed(
        self, signer: Signer, method: str, target: str, payload: str, more: Mapping[str, str] | None = None
    ) -> dict[str, str]:
        """Return the headers of a signed request."""
        headers = {"host": self.host, "x-amz-date": signer.timestamp, "x-amz-content-sha256": payload, **(more or {})}
        return headers | {"authorization": signer.authorization(ACCESS_KEY, method, target, headers)}

    async def _change(self, method: str, target: str, body: bytes = b"") -> bytes:
        answer = await self.ask(method, target, body)
        if b"NoSuchBucket" in answer.body:
            await self.ask("PUT", "/lab")
            answer = await self.ask(method, target, body)
        if answer.status in (503, 507):
            raise ConnectionRefusedError(parse(answer.body).findtext("Message"))
        return self.expect(answer, 200)


class SmallObjectClient(ObjectClient):
    """Uses small objects, so that 40 writes per second fit into 1 Mbit/s. The default sizes need 16 times as much."""

    most_bytes = 4096


class SampleClient(_Connected):
    """Stores each key as a series and each four bytes of its value as a sample. Reads use the node's local replica."""

    async def write(self, key: str, value: str) -> None:
        """Write all samples of the value in one request."""
        data = value.encode()
        lines = [f"lab,key={key} v={int.from_bytes(data[at : at + 4])} {at + 1}\n" for at in range(0, len(data), 4)]
        self.expect(await self.send("POST", "/write?precision=ms", {}, "".join(lines).encode()), 204)

    async def read(self, key: str) -> str | None:
        """Return the key's value. A missing, altered or duplicate sample yields a value that was never written."""
        return (await self._query(f'key="{key}"')).get(key)

    async def read_many(self, *keys: str) -> list[str | None]:
        """Return the value of each key, with one query."""
        values = await self._query(f'key=~"{"|".join(keys)}"')
        return [values.get(key) for key in keys]

    async def _query(self, matcher: str) -> dict[str, str]:
        query = urlencode({"query": f"lab_v{{{matcher}}}[1h]", "time": 3600})
        answer = await self.send("GET", f"/api/v1/query?{query}", {})
        self.expect(answer, 200)
        values: dict[str, bytes] = defaultdict(bytes)
        for series in answer.json()["data"]["result"]:
            for _, sample in series["values"]:
                values[series["metric"]["key"]] += int(float(sample)).to_bytes(8).lstrip(b"\0")
        return {key: value.decode(errors="replace") for key, value in values.items()}


def signer_at(ahead_s: float = 0.0) -> Signer:
    """Return a signer whose clock is ``ahead_s`` seconds ahead."""
    now = time.strftime(TIME_FORMAT, time.gmtime(time.time() + ahead_s))
    return Signer(SECRET_KEY, now, f"{now[:8]}/us-east-1/s3/aws4_request")


def body_of(value: str, most_bytes: int = _PART_BYTES) -> bytes:
    """Return the deterministic object body for a value. Most bodies are small."""
    drawn = crc32(value.encode())
    size = _PART_BYTES if drawn % 256 == 0 else 300_000 if drawn % 11 == 0 else 100 + drawn % 8000
    return value.encode() + b"\n" + hashlib.shake_128(value.encode()).digest(min(size, most_bytes))

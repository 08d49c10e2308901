"""An asyncio transport for S3 that streams objects of any size in bounded memory.

botocore decides which failures are retried and how long to back off. Its own client is not used, because it blocks, and
because it cannot send the requests of Ceph's admin API.
"""

import asyncio
import contextlib
import functools
import hashlib
import io
import re
import ssl
import time
from base64 import b64encode
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Final, Self
from urllib.parse import quote, unquote_plus, urlencode
from xml.etree.ElementTree import Element

import aiohttp
from yarl import URL

from plasmacloud.base.errors import ConfigError, ExitCode, PlasmaError, StorageError, reported_as
from plasmacloud.base.loop_socket import new_loop_socket
from plasmacloud.common.http_api.http_client import parse_url, proxy_for, trusting
from plasmacloud.common.s3_protocol.accounts import S3Account, S3Path
from plasmacloud.common.s3_protocol.documents import document, fields, parse
from plasmacloud.common.s3_protocol.signing import TIME_FORMAT, Signer

_PART_BYTES: Final = 16 << 20
_MOST_PARTS: Final = 10_000
_READ_BYTES: Final = 1 << 20
_FIRST_CONTACT_ATTEMPTS: Final = 3
"""The attempts at an endpoint that has never answered, which is more likely misspelled than briefly down."""


class S3Failed(PlasmaError):
    """An S3 request failed. ``code`` is S3's error code, such as ``NoSuchKey``, or empty if there was no response."""

    exit_code = ExitCode.UNAVAILABLE

    def __init__(self, message: str, code: str = "") -> None:
        super().__init__(message)
        self.code = code


class S3Client:
    """An S3 client, used with ``async with``. Requests raise `S3Failed`; ``timeout_s`` is an idle timeout.

    ``internal`` is the TLS context for a server of this cluster, which is never reached through a proxy.
    ``at_most_once`` keeps aiohttp from silently repeating a request whose connection broke, and which may still arrive.
    """

    def __init__(
        self,
        account: S3Account,
        *,
        attempts: int = 0,
        timeout_s: float = 60.0,
        internal: ssl.SSLContext | None = None,
        at_most_once: bool = False,
    ) -> None:
        url = parse_url(account.endpoint, what="the S3 endpoint")
        with reported_as(ConfigError, f"the ca_bundle for {account.endpoint} cannot be used", ssl.SSLError, TypeError):
            tls = internal or (_trusting(account.ca) if url.secure else True)
        self._account = account
        self._attempts = attempts or account.max_attempts
        self._answered = False
        self._proxy = proxy_for(url) if internal is None else None
        self._timeout_s = timeout_s
        self._host = url.netloc
        self.origin = f"{'https' if url.secure else 'http'}://{url.netloc}"
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=tls, socket_factory=new_loop_socket),
            timeout=aiohttp.ClientTimeout(sock_connect=10, sock_read=timeout_s),
            auto_decompress=False,
        )
        self._session._retry_connection = not at_most_once  # aiohttp has no public option for this.

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        await self._session.close()

    async def ask(
        self, method: str, path: S3Path, body: bytes = b"", headers: Mapping[str, str] | None = None, **query: str
    ) -> bytes:
        """Send a request and return the whole response body. Header names must be lower case."""
        attempt = 1
        while True:
            async with self.open(method, path, body, headers, **query) as answer:
                try:
                    return await answer.read()
                except (aiohttp.ClientError, TimeoutError):  # the body broke off
                    if method != "GET" or attempt >= self._attempts:
                        raise
            await asyncio.sleep(_backoff_s(attempt))
            attempt += 1

    @contextlib.asynccontextmanager
    async def open(
        self, method: str, path: S3Path, body: bytes = b"", headers: Mapping[str, str] | None = None, **query: str
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send a request and yield the successful response with its body unread."""
        target = _target(path, query)
        try:
            async with await self._persist(method, path, target, body, headers or {}) as answer:
                yield answer
        except (aiohttp.ClientError, TimeoutError) as error:
            raise S3Failed(f"{path} at {self.origin}: {str(error) or 'no answer in time'}") from error

    async def names(self, folder: S3Path, *, folders: bool = False) -> list[str]:
        """Return the names of the objects directly in ``folder``, or with ``folders`` those of its subfolders."""
        return list(await self.etags(folder, folders=folders))

    async def etags(self, folder: S3Path, *, folders: bool = False) -> dict[str, str]:
        """Return the result of `names` with the ETag of each object, which is empty if it is not listed."""
        prefix, found = folder.below("").key, dict[str, str]()
        query = {"list-type": "2", "prefix": prefix, "delimiter": "/", "encoding-type": "url"}
        while True:
            page = parse_result(folder, await self.ask("GET", S3Path(folder.bucket), b"", None, **query))
            for entry in page.iterfind("CommonPrefixes" if folders else "Contents"):
                key = unquote_plus(entry.findtext("Prefix" if folders else "Key", ""))
                found[key.removeprefix(prefix).removesuffix("/")] = entry.findtext("ETag", "")
            if not (token := page.findtext("NextContinuationToken")):
                return found
            query["continuation-token"] = token

    async def upload(
        self, path: S3Path, data: AsyncIterator[bytes | memoryview], size: int, headers: Mapping[str, str] | None = None
    ) -> None:
        """Upload an object atomically. A large one is sent in parts."""
        if size <= _PART_BYTES:
            await self.ask("PUT", path, b"".join([piece async for piece in data]), headers)
            return
        upload = parse_result(path, await self.ask("POST", path, b"", headers, uploads="")).findtext("UploadId", "")
        try:
            parts = list[str]()
            async for part in cut(data, max(_PART_BYTES, -(-size // _MOST_PARTS))):
                number = str(len(parts) + 1)
                async with self.open("PUT", path, part, uploadId=upload, partNumber=number) as answer:
                    parts.append(fields(PartNumber=number, ETag=answer.headers.get("etag", "")))
            listed = document("CompleteMultipartUpload", fields(Part=parts))
            parse_result(path, await self.ask("POST", path, listed, uploadId=upload))
        except BaseException:
            with contextlib.suppress(S3Failed):
                await self.ask("DELETE", path, uploadId=upload)
            raise

    async def put_stream(
        self, path: S3Path, data: AsyncIterator[bytes], size: int, headers: Mapping[str, str], **query: str
    ) -> str:
        """Send one PUT in bounded memory, and return its ETag. A large body is neither signed nor retried."""
        if size <= _PART_BYTES:
            async with self.open("PUT", path, b"".join([piece async for piece in data]), headers, **query) as answer:
                return answer.headers.get("etag", "")
        headers = {**headers, "content-length": str(size), "x-amz-content-sha256": "UNSIGNED-PAYLOAD"}
        try:
            async with await self._send("PUT", _target(path, query), b"", headers, data) as answer:
                if answer.status >= 300:
                    raise _refusal(path, await answer.content.read(_READ_BYTES), answer.status)
                return answer.headers.get("etag", "")
        except (aiohttp.ClientError, TimeoutError) as error:
            if isinstance(error.__cause__, PlasmaError):  # aiohttp wraps the errors of ``data``.
                raise error.__cause__ from None
            raise S3Failed(f"{path} at {self.origin}: {str(error) or 'no answer in time'}") from error

    async def upload_file(self, path: S3Path, file: Path) -> None:
        """Upload a local file. Raises `StorageError` if it cannot be read."""
        with reported_as(StorageError, f"cannot read {file}"), await asyncio.to_thread(file.open, "rb") as source:

            async def pieces() -> AsyncIterator[bytes]:
                while piece := await asyncio.to_thread(source.read, _READ_BYTES):
                    yield piece

            await self.upload(path, pieces(), (await asyncio.to_thread(file.stat)).st_size)

    async def download_file(self, path: S3Path, file: Path, **query: str) -> None:
        """Download an object to a local file. Raises `StorageError` if it cannot be written."""
        with reported_as(StorageError, f"cannot write {file}"):
            async with self.open("GET", path, b"", None, **query) as answer:
                with await asyncio.to_thread(file.open, "wb") as target:
                    async for piece in answer.content.iter_any():
                        target.write(piece)

    async def _persist(
        self, method: str, path: S3Path, target: str, body: bytes, headers: Mapping[str, str]
    ) -> aiohttp.ClientResponse:
        """Send a request until it succeeds, fails permanently, or has used all attempts."""
        attempt = 1
        while True:
            try:
                answer = await self._send(method, target, body, headers)
                self._answered, status = True, answer.status
                if status >= 300:
                    async with answer:
                        refusal = _refusal(path, await answer.content.read(_READ_BYTES), status)
                elif method == "POST" and b"<Error>" in (content := await answer.read()):
                    refusal, status = _refusal(path, content, status), 500  # S3 reports late errors with status 200
                else:
                    return answer
                if attempt >= self._attempts or not _is_transient(status, refusal.code):
                    raise refusal
            except (aiohttp.ClientError, TimeoutError):
                if attempt >= (self._attempts if self._answered else min(self._attempts, _FIRST_CONTACT_ATTEMPTS)):
                    raise
            await asyncio.sleep(_backoff_s(attempt))
            attempt += 1

    async def _send(
        self,
        method: str,
        target: str,
        body: bytes,
        given: Mapping[str, str],
        stream: AsyncIterator[bytes] | None = None,
    ) -> aiohttp.ClientResponse:
        account, now = self._account, time.strftime(TIME_FORMAT, time.gmtime())
        digest = given.get("x-amz-content-sha256") or hashlib.sha256(body).hexdigest()
        headers = {**given, "host": self._host, "x-amz-date": now, "x-amz-content-sha256": digest}
        if body or (method == "PUT" and stream is None):  # Object lock requires this, also for an empty object.
            headers["content-md5"] = b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()
        if account.session_token:
            headers["x-amz-security-token"] = account.session_token
        signer = Signer(account.secret_key, now, f"{now[:8]}/{account.region}/s3/aws4_request")
        headers["authorization"] = signer.authorization(account.access_key, method, target, headers)
        url, data = URL(self.origin + target, encoded=True), io.BytesIO(body) if body else stream
        async with asyncio.timeout(self._timeout_s * (1 + int(given.get("content-length", len(body))) // _READ_BYTES)):
            return await self._session.request(
                method, url, data=data, headers=headers, allow_redirects=False, proxy=self._proxy
            )


@functools.lru_cache(maxsize=16)
def _trusting(ca: str) -> ssl.SSLContext:
    """Return a shared context, because clients are short-lived and the system's CAs take long to load."""
    return trusting(ca)


async def cut(data: AsyncIterator[bytes | memoryview], size: int) -> AsyncIterator[bytes]:
    """Regroup a stream into non-empty pieces of ``size`` bytes; the last may be shorter."""
    held: list[memoryview] = []
    missing = size
    async for piece in data:
        rest = memoryview(piece)
        while len(rest) >= missing:
            yield b"".join([*held, rest[:missing]])
            held, rest, missing = [], rest[missing:], size
        held.append(rest)
        missing -= len(rest)
        if len(held) > 1024:  # bound the overhead of many tiny pieces
            held = [memoryview(b"".join(held))]
    if missing < size:
        yield b"".join(held)


def _target(path: S3Path, query: Mapping[str, str]) -> str:
    target = quote(f"/{path.bucket}/{path.key}" if path.key else f"/{path.bucket}")
    return f"{target}?{urlencode(query, quote_via=quote)}" if query else target


def _is_transient(status: int, code: str) -> bool:
    """Return whether botocore retries this response: in its standard mode, or for status 429 in its legacy mode."""
    from botocore.awsrequest import AWSResponse
    from botocore.retries import standard

    response = AWSResponse("", status, {}, None)
    context = standard.RetryContext(1, parsed_response={"Error": {"Code": code}}, http_response=response)
    checkers = standard.TransientRetryableChecker(), standard.ThrottledRetryableChecker()
    return status == 429 or any(checker.is_retryable(context) for checker in checkers)


def _backoff_s(attempt: int) -> float:
    from botocore.retries import standard

    return float(standard.ExponentialBackoff().delay_amount(standard.RetryContext(attempt)))


def parse_result(path: S3Path, body: bytes) -> Element:
    """Parse a response body, raising the error that S3 may send even with status 200."""
    with contextlib.suppress(ValueError):
        if (root := parse(body)).tag != "Error":
            return root
    raise _refusal(path, body, 200)


def _refusal(path: S3Path, body: bytes, status: int) -> S3Failed:
    try:
        root = parse(body)
    except ValueError:
        if said := re.match(rb'\{"Code": ?"(\w+)"', body):  # Ceph's admin API answers in JSON
            return S3Failed(f"{path}: {said[1].decode()}", said[1].decode())
        return S3Failed(f"{path}: the server returned HTTP {status} without details", str(status))
    code = root.findtext("Code", str(status))
    return S3Failed(f"{path}: {code}: {root.findtext('Message', '')}", code)

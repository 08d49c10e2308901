"""One request, with all that its handler needs."""

from collections.abc import Sequence
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes

from aiohttp import web

from plasmacloud.identity.verifier import Verifier
from plasmacloud.lightningstor.data.blobs import Blobs
from plasmacloud.lightningstor.errors import S3Error, no_such_bucket
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.records import AccessKey, Bucket, Version
from plasmacloud.s3.documents import Xml, document
from plasmacloud.s3.signing import Signer, split_query

_MOST_KEY_BYTES: Final = 1024


class S3Backend(NamedTuple):
    """``root``: the key from the environment. ``domains``: under which buckets are hosts."""

    catalog: Catalog
    blobs: Blobs
    identities: Verifier
    root: AccessKey | None
    region: str
    domains: Sequence[str]


class S3Request:
    """``headers``: by names in lower case. ``caller`` None: anonymous. ``head``: the newest version as of ``revision``.

    ``answer``: headers that the answer gets, whatever it is. ``signed``: what the chunks of a body are chained to.
    """

    bucket_name = key = action = ""
    revision = 0
    caller: AccessKey | None = None
    found_bucket: Bucket | None = None
    head: Version | None = None
    signed: tuple[Signer, str] | None = None
    early_body: bytes | None = None

    def __init__(self, http: web.BaseRequest, backend: S3Backend, request_id: str) -> None:
        self.http, self.backend, self.id = http, backend, request_id
        self.catalog = backend.catalog
        self.answer = {"x-amz-request-id": request_id, "Server": "LightningStor"}
        self.query: dict[str, str] = {}
        self.headers: dict[str, str] = {}
        for raw_name, raw_value in http.raw_headers:
            name, value = raw_name.decode("latin-1").lower(), _header_text(raw_value.strip(b" \t"))
            self.headers[name] = f"{self.headers[name]},{value}" if name in self.headers else value
        self.waits_to_send = self.headers.get("expect", "").lower() == "100-continue"
        host = self.headers.get("host", "").partition(":")[0].lower()
        self.host_bucket = next((host[: -len(each) - 1] for each in backend.domains if host.endswith(f".{each}")), "")

    def read_target(self) -> None:
        """Bucket, key and query."""
        path, _, query = self.http.raw_path.partition("?")
        self.bucket_name, self.key = split_path(f"/{self.host_bucket}{path}" if self.host_bucket else path)
        pairs = [(_text(name), _text(value)) for name, value in split_query(query)]
        self.query = dict(pairs)
        if len(self.query) < len(set(pairs)):  # their order is not signed
            raise S3Error("InvalidArgument", "a parameter is there twice")

    @property
    def bucket(self) -> Bucket:
        """Raises `S3Error` if there is none."""
        if self.found_bucket is None:
            raise no_such_bucket(self.bucket_name)
        return self.found_bucket

    @property
    def user(self) -> str:
        """Empty: anonymous."""
        return "" if self.caller is None else self.caller.user

    def reply(self, status: int = 200, headers: dict[str, str] | None = None, body: bytes = b"") -> web.Response:
        """Any answer that is at hand."""
        return web.Response(status=status, headers=self.answer | (headers or {}), body=body or None)

    def xml(self, root: str, *content: Xml, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
        """A document."""
        return self.reply(status, {"Content-Type": "application/xml", **(headers or {})}, document(root, *content))


def split_path(raw: str) -> tuple[str, str]:
    """Bucket and key."""
    bucket, _, key = _text(unquote_to_bytes(raw.encode(errors="surrogateescape"))).removeprefix("/").partition("/")
    return bucket, check_key(key)


def check_key(key: str) -> str:
    """Any text of up to 1024 bytes, without NUL."""
    if len(key.encode()) > _MOST_KEY_BYTES:
        raise S3Error("KeyTooLongError", f"a key has up to {_MOST_KEY_BYTES} bytes")
    if "\0" in key:
        raise S3Error("InvalidArgument", "a key has no NUL")
    return key


def _text(raw: bytes) -> str:
    try:
        return raw.decode()
    except UnicodeDecodeError:
        raise S3Error("InvalidURI", "the path and the query must be UTF-8") from None


def _header_text(raw: bytes) -> str:
    """Python's clients send Latin-1, and sign the same text as UTF-8."""
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return raw.decode("latin-1")

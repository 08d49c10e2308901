"""An S3 service in memory that counts requests and downloads. Like Google's, it refuses to delete a missing key."""

import contextlib
import hashlib
import re
from datetime import datetime
from types import SimpleNamespace
from urllib.parse import quote

from plasmacloud.backup.destinations import BucketDestination
from plasmacloud.common.s3_protocol.accounts import S3Account, S3Path
from plasmacloud.common.s3_protocol.client import S3Client, S3Failed


class MemoryS3:
    def __init__(self, monkeypatch):
        self.objects, self.requests, self.downloads = {}, 0, []
        self.locks, self.default_lock = {}, None  # the end of each object's lock, and of that of new objects
        account = S3Account(endpoint="http://127.0.0.1:1", access_key="a", secret_key="b")
        self.top = BucketDestination(account, S3Path("vault", "plasma"))
        monkeypatch.setattr(S3Client, "open", self._open)

    @contextlib.asynccontextmanager
    async def _open(self, method, path, body=b"", headers=None, **query):
        async def read():
            return answer

        async def pieces():
            yield answer

        self.requests, answer = self.requests + 1, b""
        if not path.key:
            answer = self._list(query["prefix"])
        elif "retention" in query:
            until = datetime.fromisoformat(re.search(rb"<RetainUntilDate>(.*?)<", body)[1].decode())
            if until < self.locks[path.key]:
                raise S3Failed("a lock cannot be shortened", "AccessDenied")
            self.locks[path.key] = until
        elif method == "PUT":
            self.locks[path.key] = self.default_lock
            self.objects[path.key] = body, hashlib.sha256(body).hexdigest()
        elif path.key not in self.objects:
            raise S3Failed(f"{path} does not exist", "NoSuchKey")
        elif method == "DELETE":
            del self.objects[path.key]
        elif method == "GET":
            first, last = map(int, (headers or {}).get("range", f"bytes=0-{1 << 40}")[6:].split("-"))
            answer = self.objects[path.key][0][first : last + 1]
            self.downloads.append((path.key, len(answer)))
        until = self.locks.get(path.key)
        lock = until and {"x-amz-object-lock-mode": "COMPLIANCE", "x-amz-object-lock-retain-until-date": f"{until}"}
        yield SimpleNamespace(read=read, headers=lock or {}, content=SimpleNamespace(iter_any=pieces))

    def _list(self, prefix):
        entries = set()
        for key, (_, etag) in self.objects.items():
            name, slash, _ = key.removeprefix(prefix).partition("/")
            if key.startswith(prefix) and slash:
                entries.add(f"<CommonPrefixes><Prefix>{quote(prefix + name)}/</Prefix></CommonPrefixes>")
            elif key.startswith(prefix):
                entries.add(f"<Contents><Key>{quote(key)}</Key><ETag>{etag}</ETag></Contents>")
        return f"<ListBucketResult>{''.join(sorted(entries))}</ListBucketResult>".encode()

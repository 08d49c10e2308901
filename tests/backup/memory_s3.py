"""An S3 service in memory that counts requests and downloads. Like Google's, it refuses to delete a missing key."""

import contextlib
import hashlib
from types import SimpleNamespace
from urllib.parse import quote

from plasmacloud.backup.destinations import BucketDestination
from plasmacloud.common.s3_protocol.accounts import S3Account, S3Path
from plasmacloud.common.s3_protocol.client import S3Client, S3Failed


class MemoryS3:
    def __init__(self, monkeypatch):
        self.objects, self.requests, self.downloads = {}, 0, []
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
        elif method == "PUT":
            self.objects[path.key] = body, hashlib.sha256(body).hexdigest()
        elif path.key not in self.objects:
            raise S3Failed(f"{path} does not exist", "NoSuchKey")
        elif method == "DELETE":
            del self.objects[path.key]
        elif method == "GET":
            answer = self.objects[path.key][0]
            self.downloads.append((path.key, len(answer)))
        yield SimpleNamespace(read=read, headers={}, content=SimpleNamespace(iter_any=pieces))

    def _list(self, prefix):
        entries = set()
        for key, (_, etag) in self.objects.items():
            name, slash, _ = key.removeprefix(prefix).partition("/")
            if key.startswith(prefix) and slash:
                entries.add(f"<CommonPrefixes><Prefix>{quote(prefix + name)}/</Prefix></CommonPrefixes>")
            elif key.startswith(prefix):
                entries.add(f"<Contents><Key>{quote(key)}</Key><ETag>{etag}</ETag></Contents>")
        return f"<ListBucketResult>{''.join(sorted(entries))}</ListBucketResult>".encode()

"""Signed requests of S3, and its XML as JSON."""

import hmac
import time
from urllib.parse import quote
from xml.etree import ElementTree

from user_machine import Wrong

from .common import http, sha


def tree(node):
    """Every child is in a list, by its name."""
    if len(node) == 0:
        return node.text or ""
    found = {}
    for child in node:
        found.setdefault(child.tag.rpartition("}")[2], []).append(tree(child))
    return found


class S3:
    def __init__(self, url, key, service="s3"):
        self.url, (self.access, self.secret), self.service = url, key, service

    def attempt(self, method, path, query=None, body=b"", headers=None):
        now, path = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()), quote(path)
        asked = "&".join(f"{name}={quote(str(value), safe='')}" for name, value in sorted((query or {}).items()))
        signed = {"host": self.url[7:], "x-amz-date": now, "x-amz-content-sha256": sha(body), **(headers or {})}
        names, scope = ";".join(sorted(signed)), f"{now[:8]}/us-east-1/{self.service}/aws4_request"
        head = "".join(f"{name}:{signed[name]}\n" for name in sorted(signed))
        request = "\n".join((method, path, asked, head, names, sha(body)))
        key = f"AWS4{self.secret}".encode()
        for part in (*scope.split("/"), f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{sha(request.encode())}"):
            key = hmac.digest(key, part.encode(), "sha256")
        proof = f"AWS4-HMAC-SHA256 Credential={self.access}/{scope}, SignedHeaders={names}, Signature={key.hex()}"
        more = {"authorization": proof, **({"content-type": "application/octet-stream"} if body else {})}
        return http(method, f"{self.url}{path}?{asked}".rstrip("?"), body or None, {**more, **signed})

    def do(self, method, path, query=None, body=b"", headers=None):
        """(headers, bytes) of a request that must succeed."""
        status, told, said = self.attempt(method, path, query, body, headers)
        if status // 100 != 2:
            raise Wrong(f"{method} {path} {query or ''} answers {status}: {said[-250:].decode(errors='replace')}")
        return told, said

    def xml(self, method, path, query=None, body=b""):
        return tree(ElementTree.fromstring(self.do(method, path, query, body)[1]))

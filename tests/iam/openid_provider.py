"""A small OpenID provider on loopback, in this process: the code flow with PKCE, the device flow, and bad days.

Its tokens are made by a library of others (joserfc). Whoever opens the login page is ``person``, who has just typed
in his password.
"""

import hashlib
import json
import secrets
import ssl
import threading
import time
from base64 import b64decode, urlsafe_b64encode
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, unquote_plus, urlencode, urlsplit

from joserfc import jwt
from joserfc.jwk import ECKey, RSAKey

CLIENT, SECRET = "plasma", "s3cret: with a colon"
ANSWERS = Callable[["Request"], tuple[int, dict[str, str], bytes]]


class Request:
    """Taken apart. ``fields``: of the query and the form."""

    def __init__(self, path: str, headers: Mapping[str, str], body: bytes) -> None:
        url = urlsplit(path)
        self.path = url.path
        self.headers = headers
        self.fields = dict(parse_qsl(url.query) + parse_qsl(body.decode()))


class OpenIdProvider:
    """``claims``: of the next ID tokens, over the right ones. ``bad``: answers to paths in place of the good ones.

    ``terse``: ID tokens say no more than they have to; the rest is at ``/userinfo``.
    """

    def __init__(self) -> None:
        self.person: dict[str, Any] = {"sub": "u-1", "preferred_username": "Carol", "groups": []}
        self.claims: dict[str, Any] = {}
        self.key: RSAKey | ECKey = RSAKey.generate_key(2048, {"kid": "k1"})
        self.published: list[RSAKey | ECKey] = [self.key]
        self.metadata: dict[str, Any] = {}
        self.bad: dict[str, ANSWERS] = {}
        self.asked: list[str] = []
        self.said_yes = False
        self.terse = False
        self._codes: dict[str, dict[str, str]] = {}
        self._devices: set[str] = set()
        self.url = ""

    @contextmanager
    def serving(self, tls: ssl.SSLContext | None = None) -> Iterator["OpenIdProvider"]:
        """On a free port."""
        answer = self._answer

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                length = int(self.headers.get("content-length", 0))
                status, headers, body = answer(Request(self.path, dict(self.headers.items()), self.rfile.read(length)))
                self.send_response(status)
                for name, value in {**headers, "content-length": str(len(body))}.items():
                    self.send_header(name, value)
                self.end_headers()
                try:
                    self.wfile.write(body)
                except OSError:
                    pass  # who has read enough hangs up

            do_POST = do_GET

            def log_message(self, format: str, *args: object) -> None:
                """Suppress the request log."""

        server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{server.server_address[1]}"
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05})
        thread.start()
        try:
            yield self
        finally:
            server.shutdown()
            thread.join()
            server.server_close()

    def _answer(self, request: Request) -> tuple[int, dict[str, str], bytes]:
        self.asked.append(request.path)
        if request.path in self.bad:
            return self.bad[request.path](request)
        if request.path == "/authorize":
            return self._log_in(request.fields)
        status, document = {
            "/.well-known/openid-configuration": self._describe,
            "/keys": self._publish,
            "/token": self._give_token,
            "/device": self._give_device_codes,
            "/userinfo": self._tell,
        }[request.path](request)
        return status, {"content-type": "application/json"}, json.dumps(document).encode()

    def _describe(self, _: Request) -> tuple[int, dict[str, Any]]:
        document = {
            "issuer": self.url,
            "authorization_endpoint": f"{self.url}/authorize",
            "token_endpoint": f"{self.url}/token",
            "jwks_uri": f"{self.url}/keys",
            "userinfo_endpoint": f"{self.url}/userinfo",
            "device_authorization_endpoint": f"{self.url}/device",
            "authorization_response_iss_parameter_supported": True,
            "response_types_supported": ["code"],
        }
        return 200, document | self.metadata

    def _publish(self, _: Request) -> tuple[int, dict[str, Any]]:
        return 200, {"keys": [key.as_dict(private=False) for key in self.published]}

    def _tell(self, request: Request) -> tuple[int, dict[str, Any]]:
        return (200, self.person) if request.headers.get("authorization") == "Bearer for userinfo" else (401, {})

    def _log_in(self, asked: dict[str, str]) -> tuple[int, dict[str, str], bytes]:
        """Serve the authorization endpoint as if the user had just logged in."""
        assert (asked["client_id"], asked["response_type"], asked["code_challenge_method"]) == (CLIENT, "code", "S256")
        code = secrets.token_hex(8)
        self._codes[code] = asked
        answer = urlencode({"code": code, "state": asked["state"], "iss": self.url})
        return 302, {"location": f"{asked['redirect_uri']}?{answer}"}, b""

    def _give_device_codes(self, request: Request) -> tuple[int, dict[str, Any]]:
        if not self._knows(request):
            return 401, {"error": "invalid_client"}
        if request.fields.get("client_id") != CLIENT:
            return 400, {"error": "invalid_request"}
        code = secrets.token_hex(8)
        self._devices.add(code)
        page = {"verification_uri": f"{self.url}/activate", "user_code": "WDJB-MJHT"}
        return 200, {"device_code": code, "expires_in": 600, "interval": 1, **page}

    def _give_token(self, request: Request) -> tuple[int, dict[str, Any]]:
        if not self._knows(request):
            return 401, {"error": "invalid_client"}
        fields = request.fields
        nonce = {}
        if fields["grant_type"] == "authorization_code":
            asked = self._codes.pop(fields["code"], None)
            digest = hashlib.sha256(fields["code_verifier"].encode()).digest()
            proof = urlsafe_b64encode(digest).rstrip(b"=").decode()
            if asked is None or (asked["code_challenge"], asked["redirect_uri"]) != (proof, fields["redirect_uri"]):
                return 400, {"error": "invalid_grant"}
            nonce = {"nonce": asked["nonce"]}
        elif fields["device_code"] not in self._devices:
            return 400, {"error": "expired_token"}
        elif not self.said_yes:
            return 400, {"error": "authorization_pending"}
        return 200, {"access_token": "for userinfo", "token_type": "Bearer", "id_token": self.sign(**nonce)}

    def _knows(self, request: Request) -> bool:
        if "client_secret_post" in self.metadata.get("token_endpoint_auth_methods_supported", []):
            return (request.fields.get("client_id"), request.fields.get("client_secret")) == (CLIENT, SECRET)
        kind, _, pair = request.headers.get("authorization", "").partition(" ")
        if kind != "Basic":
            return False
        return [unquote_plus(part) for part in b64decode(pair).decode().split(":")] == [CLIENT, SECRET]

    def sign(self, **more: Any) -> str:
        """An ID token about `person`."""
        now_s = int(time.time())
        person = {"sub": self.person["sub"]} if self.terse else self.person
        claims = {"iss": self.url, "aud": CLIENT, "iat": now_s, "exp": now_s + 300} | person | more | self.claims
        algorithm = "RS256" if isinstance(self.key, RSAKey) else "ES256"
        return jwt.encode({"alg": algorithm, "kid": self.key.kid}, claims, self.key)

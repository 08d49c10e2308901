"""Clients authenticate by password, JWT or certificate, and stay authenticated across member restarts."""

import asyncio
import http.client
import json
import ssl
from base64 import b64encode
from contextlib import suppress
from pathlib import Path

import grpc
import pytest

from plasmacloud.base.pki import init_authority, issue
from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.client import Access, Client, RequestRefused, StatusCode, SyncClient
from plasmacloud.rpc.proto import rpc_pb2
from support.store import ChainFire
from support.wait import DEADLINE_S, wait_until, wait_until_async

ROOT = ("root", "rootpw")


def make_root(client: SyncClient, password: str | None = ROOT[1]) -> None:
    client.auth.user_add("root", password)
    client.auth.user_grant_role("root", "root")


def one_member(directory: Path, *flags: str, tls: ClientTls | None = None) -> ChainFire:
    return ChainFire(directory, flags=["--bcrypt-cost", "4", *flags], tls=tls)


def test_a_client_stays_logged_in_when_auth_is_enabled_and_tokens_are_lost(tmp_path: Path) -> None:
    """The client's watch and lease also survive both events."""

    async def main(cluster: ChainFire) -> None:
        async with (
            Client(cluster.endpoints, timeout=DEADLINE_S, user=ROOT) as client,
            client.lease(60, renew_every_s=0.1) as lease,
            client.watch("a", start_revision=1) as watch,
        ):
            await client.put("a", "0", lease=lease.id)
            assert (await anext(watch)).events[0].kv.value == b"0"
            await client.auth.user_add(*ROOT)
            await client.auth.user_grant_role("root", "root")
            await client.auth.enable()
            for value in ("1", "2"):
                await client.put("a", value, lease=lease.id)
                assert (await anext(watch)).events[0].kv.value == value.encode()
                await asyncio.to_thread(cluster.kill, cluster.nodes[0])
                await asyncio.to_thread(cluster.start, cluster.nodes[0])
            renewed = lease.valid_until()
            await wait_until_async(lambda: lease.valid_until() != renewed)
            assert not lease.lost.is_set()
            await client.auth.disable()
            await client.put("a", "3", lease=lease.id)
            assert (await anext(watch)).events[0].kv.value == b"3"

    with one_member(tmp_path) as cluster:
        asyncio.run(asyncio.wait_for(main(cluster), DEADLINE_S))


def test_a_wrong_password_is_reported_immediately(tmp_path: Path) -> None:
    with one_member(tmp_path) as cluster:
        with cluster.client() as client:
            with pytest.raises(RequestRefused, match="not enabled"):
                client.authenticate("root", "x")
            make_root(client)
            client.auth.enable()
            with pytest.raises(RequestRefused, match="user name is empty") as nobody:
                client.get("a")
            assert "--user" in str(nobody.value.hint)
        for name, password in (("root", "wrong"), ("none", "x"), ("root", "")):
            with SyncClient(cluster.endpoints, user=(name, password), timeout=DEADLINE_S) as client:
                with pytest.raises(RequestRefused, match="invalid user ID or password"):
                    client.get("a")
                with pytest.raises(RequestRefused, match="invalid user ID or password"):
                    next(client.watch("a"))


def test_a_jwt_survives_a_restart_and_is_invalidated_by_a_user_change(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_bytes(b"s" * 64)
    with one_member(tmp_path, "--auth-token", f"jwt,priv-key={secret},sign-method=HS256") as cluster:
        with cluster.client() as client:
            make_root(client)
            client.auth.enable()
        with grpc.insecure_channel(cluster.endpoints[0]) as channel:
            log_in = rpc_pb2.AuthenticateRequest(name="root", password="rootpw").SerializeToString()
            asked = channel.unary_unary("/etcdserverpb.Auth/Authenticate")(log_in, timeout=DEADLINE_S)
            token = rpc_pb2.AuthenticateResponse.FromString(asked).token

            def read() -> str:
                request = rpc_pb2.RangeRequest(key=b"a").SerializeToString()
                try:
                    call = channel.unary_unary("/etcdserverpb.KV/Range")
                    call(
                        request,
                        timeout=DEADLINE_S,
                        metadata=[("authorization", f"Bearer {token}")],
                        wait_for_ready=True,
                    )
                except grpc.RpcError as error:
                    return f"{error.code().name} {error.details()}"
                return ""

            assert read() == ""
            cluster.kill(cluster.nodes[0])
            cluster.start(cluster.nodes[0])
            assert wait_until(lambda: None if "UNAVAILABLE" in read() else "answered", "an answer")
            assert read() == ""
            with SyncClient(cluster.endpoints, user=ROOT, timeout=DEADLINE_S) as client:
                for number in range(3):
                    client.auth.role_add(f"role{number}")
                    client.put("a", "1")
            assert read() == "INVALID_ARGUMENT etcdserver: revision of auth store is old"


def test_a_client_certificate_authenticates_its_common_name(tmp_path: Path) -> None:
    pki = tmp_path / "pki"
    init_authority(pki)
    issue(pki, "n1", ["127.0.0.1"])
    for name in ("root", "ann", "bob"):
        issue(pki, name, client_only=True)

    def client_of(name: str) -> SyncClient:
        return SyncClient(cluster.endpoints, timeout=DEADLINE_S, tls=ClientTls(TlsFiles.of(pki, name)))

    def over_json(name: str, path: str, body: object) -> tuple[int, bytes]:
        context = ssl.create_default_context(cafile=str(pki / "ca.crt"))
        context.load_cert_chain(pki / f"{name}.crt", pki / f"{name}.key")
        connection = http.client.HTTPSConnection(cluster.endpoints[0], context=context, timeout=DEADLINE_S)
        connection.request("POST", f"/v3/{path}", json.dumps(body))
        answer = connection.getresponse()
        said = answer.status, answer.readline()
        connection.close()
        return said

    extra = ["--tls", str(pki), "--client-auth"]
    with one_member(tmp_path, *extra, tls=ClientTls(TlsFiles.of(pki, "root"))) as cluster:
        with client_of("root") as root:
            make_root(root, password=None)
            root.auth.user_add("ann", None)
            root.auth.role_add("clerk")
            root.auth.role_grant_permission("clerk", Access.READWRITE, "a")
            root.auth.user_grant_role("ann", "clerk")
            root.auth.enable()
            root.put("b", "1")
        for name, key, allowed in (("ann", "a", True), ("ann", "b", False), ("bob", "a", False)):
            with client_of(name) as client:
                if allowed:
                    client.put(key, "1")
                else:
                    with pytest.raises(RequestRefused) as refused:
                        client.put(key, "1")
                    assert refused.value.code is StatusCode.PERMISSION_DENIED
            text = b64encode(key.encode()).decode()
            assert over_json(name, "kv/range", {"key": text})[0] == (200 if allowed else 403)
            created = over_json(name, "watch", {"create_request": {"key": text}})[1]
            assert (b"permission denied" in created) is not allowed
        with suppress(RequestRefused), client_of("ann") as client:
            client.authenticate("ann", "")  # This user has no password.
            raise AssertionError("logged in without a password")

"""The HTTP API in the test's process, with scripted hosts and the administrators of two projects."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any
from unittest import mock

import httpx
import msgspec
from scripted_plane import ScriptedPlane

from plasmacloud.base.address import Address
from plasmacloud.client import Client
from plasmacloud.common.http_api.access import Access
from plasmacloud.identity import records as iam
from plasmacloud.identity.actor import Actor
from plasmacloud.identity.secret_tokens import API, make_token
from plasmacloud.identity.verifier import open_verifier
from plasmacloud.operations.api.app import make_app
from plasmacloud.vmc.api.waits import Waits
from plasmacloud.vmc.controller.task import run_controller
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.image_catalog import IMAGES as CATALOG
from plasmacloud.vmc.model.image_catalog import CatalogEntry
from plasmacloud.vmc.model.records import HostRecord
from plasmacloud.vmc.model.storage_records import DiskServer, PoolRecord
from plasmacloud.vmc.service.vms.live_inventory import share_mirror
from support.store import Store
from support.wait import DEADLINE_S

GIB = 1 << 30
ROLES = {"root": "*", "ann": "shop", "bob": "zebra"}
IMAGES = {"ticker": 1 << 20, "debian": GIB, "debian@shop": 2 * GIB, "zebra-gold@zebra": GIB}
VM = {"image": "ticker"}
LAN = {"subnet": "10.0.0.0/24"}


class Cloud:
    """The API of a cluster with scripted hosts, as each of the administrators in `ROLES` calls it."""

    def __init__(self, plane: ScriptedPlane, http: httpx.AsyncClient, tokens: dict[str, str], actor: Any) -> None:
        self.plane, self.client, self._http, self._tokens = plane, plane.client, http, tokens
        self.actor: Callable[[str], Actor] = actor

    async def send(self, user: str, method: str, path: str, body: object = None, **headers: str) -> httpx.Response:
        headers["authorization"] = f"Bearer {self._tokens[user]}"
        async with asyncio.timeout(DEADLINE_S):
            return await self._http.request(
                method, path, **{"content" if isinstance(body, bytes) else "json": body}, headers=headers
            )

    async def ok(self, user: str, method: str, path: str, body: object = None) -> Any:
        response = await self.send(user, method, path, body)
        assert response.is_success, response.text
        return response.json() if response.content else None

    async def refused(self, user: str, method: str, path: str, body: object, words: str) -> None:
        response = await self.send(user, method, path, body)
        assert response.is_client_error, response.text
        assert words in response.text
        assert "zebra" in f"{path} {body}" or user != "ann" or "zebra" not in response.text

    async def advertise(self, total_bytes: int = 1000 * GIB) -> None:
        pool = PoolRecord(name="default", address="127.0.0.1:1", images=tuple(IMAGES), image_bytes=IMAGES)
        server = DiskServer(
            name="s1",
            pool="default",
            address=pool.address,
            total_bytes=total_bytes,
            images=pool.images,
        )
        await self.client.put(f"{CATALOG}default/debian", msgspec.json.encode(CatalogEntry(version="1", shared=True)))
        await self.client.put(records.POOLS + "default", records.encode_record(pool))
        await self.client.put(records.SERVERS + "default/s1", records.encode_record(server))

    async def set_features(self, *features: str) -> None:
        for kv in await self.client.get(records.HOSTS, prefix=True):
            host = msgspec.structs.replace(records.decode_record(kv.value, HostRecord), features=features, hardware=3)
            await self.client.put(kv.key, records.encode_record(msgspec.structs.replace(host, tunnels=True)))


async def add_people(client: Client) -> dict[str, str]:
    tokens, written = {}, {iam.REALM: iam.Realm(issuer="test")}
    for user, project in ROLES.items():
        token, binding = make_token(API), iam.Binding(project=project, subject=user, role=iam.Role.ADMIN)
        tokens[user] = str(token)
        written |= {iam.USERS + user: iam.User(name=user, epoch="1"), binding.key: binding}
        written[iam.API_TOKENS + token.id] = iam.ApiToken(id=token.id, user=user, digest=token.digest)
        written |= {} if project == "*" else {iam.PROJECTS + project: iam.Project(name=project)}
    for key, record in written.items():
        await client.put(key, msgspec.json.encode(record))
    return tokens


@contextlib.asynccontextmanager
async def _cloud(store: Store) -> AsyncIterator[Cloud]:
    async with Client(store.endpoints, timeout=DEADLINE_S) as client:
        await client.delete("/", prefix=True)
        tokens = await add_people(client)
        async with ScriptedPlane(client, lease_s=30) as plane, open_verifier(client) as verifier, share_mirror(client):
            app = make_app(client, Waits(), Access(Address("127.0.0.1", 7380)), verifier)
            async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1:7380") as http:
                cloud = Cloud(plane, http, tokens, lambda user: Actor.of(user, lambda: verifier.directory))
                await cloud.advertise()
                await cloud.set_features()
                controller = asyncio.create_task(run_controller(client, "h1"))
                try:
                    yield cloud
                finally:
                    controller.cancel()
                    await asyncio.gather(controller, return_exceptions=True)


def with_cloud(test: Callable[[Cloud], Awaitable[None]]) -> Callable[[Store], None]:
    def run(vm_store: Store) -> None:
        async def main() -> None:
            async with _cloud(vm_store) as cloud:
                await test(cloud)

        with mock.patch("plasmacloud.vmc.api.metrics._STORE_S", DEADLINE_S):  # A slow scrape would list no VMs.
            asyncio.run(main())

    return run


async def create_waiting(cloud: Cloud, user: str, name: str, **settings: object) -> None:
    """Start a VM that fits no host. Only a stopped one can be created."""
    await cloud.ok(user, "PUT", f"/v1/vms/{name}", VM | {"memory_mib": 5000, "running": False, **settings})
    await cloud.ok(user, "POST", f"/v1/vms/{name}/start")


async def populate(cloud: Cloud) -> None:
    """Give both teams a VM ``web`` on a network ``lan`` with the same subnet, and the second team some more."""
    for user, project in (("ann", "shop"), ("bob", "zebra")):
        await cloud.ok(user, "PUT", f"/v1/networks/lan@{project}", LAN)
        web = await cloud.ok(user, "PUT", f"/v1/vms/web@{project}?wait=50s", VM | {"network": "lan"})
        assert (web["status"]["state"], web["status"]["address"]) == ("running", "10.0.0.2")
    await cloud.ok("bob", "PUT", "/v1/vms/zebra-db@zebra?wait=50s", {"image": "zebra-gold", "memory_mib": 900})
    await create_waiting(cloud, "bob", "zebra-big@zebra", mac="52:54:00:00:00:01")
    await cloud.ok("bob", "PUT", "/v1/security-groups/zebra-ssh@zebra", {"allow": ["tcp/22 from lan"]})

"""Auth in a cluster with failovers: every member enforces permissions, and no acknowledged write is lost."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress

import grpc
import pytest

from plasmacloud.client import Access, Client, OutcomeUnknown, RequestRefused, StatusCode, SyncClient
from plasmacloud.rpc.proto import rpc_pb2
from support.store import ChainFire
from support.wait import DEADLINE_S, wait_until_async

ROOT, ANN = ("root", "rootpw"), ("ann", "annpw")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ChainFire]:
    """Three members with users: root, and ann who may write what begins with ``ann/``."""
    with ChainFire(tmp_path_factory.mktemp("users"), members=3, flags=["--bcrypt-cost", "4"]) as running:
        with SyncClient(running.endpoints, timeout=DEADLINE_S) as client:
            client.auth.user_add(*ROOT)
            client.auth.user_grant_role("root", "root")
            client.auth.user_add(*ANN)
            client.auth.role_add("ann")
            client.auth.role_grant_permission("ann", Access.READWRITE, "ann/", prefix=True)
            client.auth.user_grant_role("ann", "ann")
            client.auth.enable()
        yield running


def test_a_new_token_is_valid_on_every_member(cluster: ChainFire) -> None:
    channels = [grpc.insecure_channel(endpoint) for endpoint in cluster.endpoints]
    log_in = rpc_pb2.AuthenticateRequest(name="ann", password="annpw").SerializeToString()
    put = rpc_pb2.PutRequest(key=b"ann/token", value=b"1").SerializeToString()
    read = rpc_pb2.RangeRequest(key=b"ann/token", serializable=True).SerializeToString()
    for number in range(30):
        asked = channels[number % 3].unary_unary("/etcdserverpb.Auth/Authenticate")
        token = rpc_pb2.AuthenticateResponse.FromString(asked(log_in, timeout=DEADLINE_S)).token
        for channel in channels:
            for path, request in (("Range", read), ("Put", put)):
                channel.unary_unary(f"/etcdserverpb.KV/{path}")(
                    request, timeout=DEADLINE_S, metadata=[("token", token)]
                )
    for channel in channels:
        channel.close()


def test_a_watch_ends_when_its_read_permission_is_revoked(cluster: ChainFire) -> None:
    async def main() -> None:
        async with (
            Client(cluster.endpoints, user=ROOT, timeout=DEADLINE_S) as root,
            Client(cluster.endpoints, user=ANN, timeout=DEADLINE_S) as ann,
        ):
            await root.auth.role_add("guest")
            await root.auth.role_grant_permission("guest", Access.READ, "shared")
            await root.auth.user_grant_role("ann", "guest")
            async with ann.watch("shared") as watch:
                await asyncio.sleep(0)
                first = asyncio.create_task(anext(watch))
                while not first.done():
                    await root.put("shared", "1")
                    await asyncio.wait([first], timeout=0.05)
                await root.auth.user_revoke_role("ann", "guest")
                await root.put("shared", "secret")
                told: set[bytes] = set()

                async def listen() -> None:
                    async for batch in watch:
                        told.update(event.kv.value for event in batch.events)

                with pytest.raises(RequestRefused) as refused:
                    await listen()
                assert refused.value.code is StatusCode.PERMISSION_DENIED
                assert b"secret" not in told

    asyncio.run(asyncio.wait_for(main(), DEADLINE_S))


class Writer:
    """Writes increasing numbers continuously as the user ann."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self.acknowledged: list[int] = []
        self.unknown: set[int] = set()
        self.refusals: set[str] = set()

    async def run(self) -> None:
        number = 0
        while True:
            number += 1
            try:
                await self._client.put(f"ann/{number:06}", str(number))
                self.acknowledged.append(number)
            except OutcomeUnknown:
                self.unknown.add(number)

    async def write_forbidden_key(self) -> None:
        """Try to access a key for which ann has no permission."""
        while True:
            try:
                await self._client.put("bob/1", "1")
            except (RequestRefused, OutcomeUnknown) as error:
                self.refusals.add(str(error) if isinstance(error, RequestRefused) else "")


async def change_users(client: Client) -> None:
    """Keep adding and deleting an unrelated user, which raises the auth revision under requests in flight."""
    while True:
        with suppress(RequestRefused, OutcomeUnknown):
            await client.auth.user_add("eve", "x")
            await client.auth.user_delete("eve")


def test_user_changes_during_failovers_lose_no_acknowledged_write(cluster: ChainFire) -> None:
    async def main() -> None:
        async with (
            Client(cluster.endpoints, timeout=DEADLINE_S, user=ROOT) as root,
            Client(cluster.endpoints, timeout=DEADLINE_S, user=ANN) as ann,
        ):
            writer, seen = Writer(ann), list[int]()
            start = (await root.get("x")).header.revision + 1

            async def follow() -> None:
                async for batch in ann.watch("ann/0", prefix=True, start_revision=start):
                    seen.extend(int(event.kv.value) for event in batch.events)

            tasks = [
                asyncio.create_task(work)
                for work in (writer.run(), writer.write_forbidden_key(), change_users(root), follow())
            ]
            for _ in range(2):
                leader = await asyncio.to_thread(cluster.leader)
                done = len(writer.acknowledged)
                await asyncio.to_thread(cluster.kill, leader)
                await wait_until_async(lambda done=done: len(writer.acknowledged) >= done + 50)
                await asyncio.to_thread(cluster.start, leader)
            for task in tasks[:3]:
                task.cancel()
            await asyncio.wait(tasks[:3])
            kept = [int(kv.value) for kv in (await ann.get("ann/0", prefix=True)).kvs]
            assert set(writer.acknowledged) <= set(kept)
            assert set(kept) - set(writer.acknowledged) <= writer.unknown | {max(kept)}
            while len(seen) < len(kept):
                assert not tasks[3].done()
                await asyncio.sleep(0.01)
            # The cancelled write may be committed after the read.
            assert seen in (kept, [*kept, max(*writer.acknowledged, *writer.unknown) + 1])
            assert writer.refusals - {""} == {"etcdserver: permission denied"}
            assert not (await root.get("bob/", prefix=True)).count
            tasks[3].cancel()

    asyncio.run(asyncio.wait_for(main(), DEADLINE_S))

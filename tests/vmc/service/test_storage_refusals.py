"""A storage server's refusal keeps its cause on the way to an HTTP client."""

import contextlib
from types import SimpleNamespace

import pytest
from unreliable_client import with_client

from plasmacloud.base.address import Address
from plasmacloud.client import OutcomeUnknown, Unavailable
from plasmacloud.vmc.api.problems import answer_refusal
from plasmacloud.vmc.model.records import IMAGE_SERVERS, ImageServer
from plasmacloud.vmc.service.images import image_servers, import_everywhere
from plasmacloud.vmc.storage.shared.images.connection import ask
from plasmacloud.vmc.storage.shared.images.listener import serving_requests
from plasmacloud.vmc.storage.shared.images.protocol import Answer, CheckRollback, ImageRefused, ImportImage
from support.wait import wait_until_async


@pytest.mark.parametrize(("error", "status"), [(Unavailable("no leader"), 503), (ImageRefused("no space"), 409)])
def test_only_a_store_outage_is_reported_as_unavailable(vm_store, error, status):
    async def refuse(_request, _session):
        raise error

    async def main(client):
        pool, address = f"pool{status}", Address("127.0.0.1", 0)
        async with serving_requests(
            client, ImageServer(pool=pool, address=""), refuse, listen=address, advertise=address, tls=None
        ):
            await wait_until_async(lambda: client.get(IMAGE_SERVERS + pool, prefix=True))
            with pytest.raises(ImageRefused, match=str(error)) as refusal:
                await ask((await image_servers(client, pool))[pool][0], CheckRollback(id="0" * 16))
        request = SimpleNamespace(scope={"state": {"request_id": "1"}})
        assert answer_refusal(request, refusal.value).status_code == status

    with_client(vm_store, main)


@pytest.mark.parametrize(
    ("pool", "second_error", "outcome"),
    [
        ("refused", ImageRefused("no space"), "not-executed"),
        ("imported", None, "unknown"),
        ("disconnected", ConnectionResetError(), "unknown"),
        ("uncertain", OutcomeUnknown("no answer"), "unknown"),
    ],
)
def test_an_import_counts_as_refused_only_if_every_server_refuses_it(vm_store, pool, second_error, outcome):
    def ending_with(error):
        async def receive(_request, session):
            await session.respond(Answer())
            while await session.receive_part():
                await session.respond(Answer())
            if error:
                raise error
            return Answer()

        return receive

    async def content():
        yield b"image"

    async def main(client):
        async def both_are_registered():
            return len(await client.get(IMAGE_SERVERS + pool, prefix=True)) == 2

        record, address = ImageServer(pool=pool, address=""), Address("127.0.0.1", 0)
        async with contextlib.AsyncExitStack() as stack:
            for error in (ImageRefused("no space"), second_error):
                server = serving_requests(
                    client, record, ending_with(error), listen=address, advertise=address, tls=None
                )
                await stack.enter_async_context(server)
            await wait_until_async(both_are_registered)
            servers = (await image_servers(client, pool))[pool]
            with pytest.raises(ImageRefused) as failure:
                await import_everywhere(servers, ImportImage(name="debian"), content(), lambda _: None)
        request = SimpleNamespace(scope={"state": {"request_id": "1"}})
        assert answer_refusal(request, failure.value).content["outcome"] == outcome

    with_client(vm_store, main)

"""A storage server's refusal keeps its cause on the way to an HTTP client."""

from types import SimpleNamespace

import pytest
from unreliable_client import with_client

from plasmacloud.base.address import Address
from plasmacloud.client import Unavailable
from plasmacloud.vmc.api.problems import answer_refusal
from plasmacloud.vmc.model.records import IMAGE_SERVERS, ImageServer
from plasmacloud.vmc.service.images import image_servers
from plasmacloud.vmc.storage.images.connection import ask
from plasmacloud.vmc.storage.images.listener import serving_requests
from plasmacloud.vmc.storage.images.protocol import CheckRollback, ImageRefused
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

"""Finding the image endpoints loads the client's certificates once, however many servers there are."""

from unittest import mock

from plasmacloud.base import tls
from plasmacloud.vmc.model.records import IMAGE_SERVERS, ImageServer
from plasmacloud.vmc.service.images import image_servers
from support.memory_store import VirtualClient
from support.virtual_time import in_virtual_time


@in_virtual_time
async def test_the_servers_with_tls_share_one_context(monkeypatch):
    monkeypatch.setattr(tls, "ClientTls", loaded := mock.Mock())
    client = VirtualClient()
    for number in range(4):
        server = ImageServer(pool="default", address=f"s{number}:1", tls=number != 2)
        client.write(f"{IMAGE_SERVERS}default/s{number}", server)
    places, context = (await image_servers(client, "", mock.Mock()))["default"], loaded.return_value.context
    assert [place.context for place in places] == [context, context, None, context]
    assert loaded.call_count == 1

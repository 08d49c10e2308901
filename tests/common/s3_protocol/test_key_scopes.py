"""An upgrade neither widens an access key of release 0.2.0 nor narrows one that is known to be of 0.3.0."""

import asyncio

import msgspec

from plasmacloud.client import Client
from plasmacloud.common.s3_protocol.access_keys import ACCESS_KEYS
from plasmacloud.common.s3_protocol.key_scopes import keys_of_unknown_origin
from plasmacloud.identity.project_limits import ALLOCATIONS
from plasmacloud.lightningstor.operations import set_services
from plasmacloud.lightningstor.records import REBUILD
from plasmacloud.vmc.ec2.authentication import read_key
from support.store import ChainFire


def test_the_services_of_an_old_key_follow_from_its_origin(tmp_path):
    async def check(endpoints):
        async with Client(endpoints, timeout=60) as client:
            for name, later_record in (("old", ALLOCATIONS + "shop"), ("new", REBUILD), ("rebuilt", "/other")):
                key = {"id": name, "secret": "secret", "user": "ann", "policies": {}, "iam_since_s": 1.0}
                await client.put(ACCESS_KEYS + name.encode(), msgspec.json.encode(key))
                await client.put(later_record, b'{"after_0_3": true}')
            services = [(await read_key(client, None, name)).services for name in ("old", "new", "rebuilt")]
            assert services == [("s3",), ("s3", "ec2"), ("s3",)]
            assert await keys_of_unknown_origin(client, client) == ("old", "rebuilt")
            await set_services(client, "old", ("ec2",))
            assert (await read_key(client, None, "old")).services == ("ec2",)
            await client.put(REBUILD, b"{}")  # This is how release 0.3.0 leaves it.
            assert (await read_key(client, None, "rebuilt")).services == ("s3", "ec2")
            assert await keys_of_unknown_origin(client, client) == ("rebuilt",)

    with ChainFire(tmp_path) as store:
        asyncio.run(check(store.endpoints))

"""The migration neither widens an access key of release 0.2.0 nor narrows one that is known to be of 0.3.0."""

import msgspec
import pytest

from plasmacloud.common.s3_protocol.access_keys import ACCESS_KEYS
from plasmacloud.identity.project_limits import ALLOCATIONS
from plasmacloud.lightningstor.old_key_scopes import record_key_scopes
from plasmacloud.lightningstor.records import REBUILD
from plasmacloud.vmc.ec2.authentication import read_key
from support.memory_store import MemoryClient, asynchronous


@pytest.mark.parametrize(
    ("rebuild", "admitted"), [(b'{"after_0_3": true}', {"new"}), (b"{}", {"old", "new", "rebuilt"})]
)
@asynchronous
async def test_only_the_keys_that_release_0_3_admitted_to_ec2_are_admitted(rebuild, admitted):
    client = MemoryClient()
    later_records = {"old": ALLOCATIONS + "shop", "new": "/other", "chosen": REBUILD, "rebuilt": "/other"}
    for name, later_record in later_records.items():
        key = {"id": name, "secret": "s", "user": "ann", "iam_since_s": 1.0, "services": ["s3"] * (name == "chosen")}
        await client.put(ACCESS_KEYS + name.encode(), msgspec.json.encode(key))
        await client.put(later_record, rebuild)
    for _ in range(2):
        await record_key_scopes(client)
        assert {name for name in later_records if "ec2" in (await read_key(client, None, name)).services} == admitted

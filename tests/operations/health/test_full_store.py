"""A real store that has reached its quota is reported by `plasma status` and `plasma doctor`."""

import asyncio

import pytest

from plasmacloud.base.release_levels import LEVEL
from plasmacloud.client import Client, ClientError
from plasmacloud.cluster import records
from plasmacloud.control.cluster_level import LEVEL_KEY
from plasmacloud.lightningstor.records import HEAL_WANTED, head_key
from plasmacloud.operations.api.examination import examine
from plasmacloud.operations.health.overview import build_overview
from plasmacloud.operations.health.snapshot_watcher import read_snapshot
from plasmacloud.vmc.model.records import VMS, VmSpec, encode_record
from plasmacloud.vmc.service import vms
from support.store import ChainFire
from support.wait import DEADLINE_S, wait_until


def test_a_full_store_fails_the_verdict_blames_no_machine_and_still_deletes_vms(tmp_path):
    async def judge(endpoints):
        async with Client(endpoints, timeout=DEADLINE_S) as client:
            assert not (await vms.stop(client, "web")).running
            assert (await vms.delete(client, "web")).deleted
            async with client.lease(60):  # A server that has restarted must be able to register.
                await client.put(HEAL_WANTED)  # An object server writes this as it starts.
                for key in ("other", "/plasmacloud/election/app/lock", head_key("bucket", "key")):
                    with pytest.raises(ClientError, match="space exceeded"):
                        await client.put(key, b"")
            return build_overview(await read_snapshot(client)).verdict, await examine(client, None)

    with ChainFire(tmp_path, flags=["--quota-backend-bytes", "1MiB"]) as store, store.client() as client:
        machine = records.MachineRecord(name="m", address="127.0.0.1", key="", roles=())
        client.put(records.MACHINES + "m", records.encode(machine))
        client.put(VMS + "web", encode_record(VmSpec(name="web", uuid="0" * 32, image="blank")))
        client.put(LEVEL_KEY, str(LEVEL))
        client.put("large", bytes(1_300_000))
        wait_until(client.alarms, "the alarm")
        verdict, advice = asyncio.run(judge(store.endpoints))
    assert (verdict.level.value, verdict.why) == ("fail", f"the store is full on {store.nodes[0].name}")
    assert any(each.down and each.runbook == "plasmastorefull" for each in advice)
    assert not any("cluster leave" in each.command for each in advice)

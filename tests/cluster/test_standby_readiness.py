"""The readiness of a storage server that stands by for a shared directory, and therefore has no listener."""

import asyncio

import msgspec

from plasmacloud.base.process import free_ports
from plasmacloud.cluster.endpoint_list import write_endpoints
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.roles import KINDS
from plasmacloud.vmc.model.records import SERVERS
from plasmacloud.vmc.model.storage_records import DiskServer
from support.store import ChainFire


def test_a_shared_pool_is_ready_once_its_own_standby_record_exists(tmp_path):
    machine = MachineConfig(name="n2", data_dir=str(tmp_path))
    machine.run_dir.mkdir()
    own, other = (f"127.0.0.1:{port}" for port in free_ports(2))
    probe = KINDS["pool"].test(machine, {"listen": own, "shared": True})
    with ChainFire(tmp_path / "store") as store, store.client() as client:
        write_endpoints(machine.endpoints_file, store.endpoints)

        def problem_with(**fields):
            client.put(f"{SERVERS}default/s", msgspec.json.encode(DiskServer(name="s", pool="default", **fields)))
            return asyncio.run(probe())

        assert "nor stands by" in problem_with(address=other, stands_in_for="n1")
        assert "nor stands by" in problem_with(address=own)
        assert problem_with(address=own, stands_in_for="n1") == ""
        for damaged in (b"{", b"[]"):
            client.put(f"{SERVERS}default/another", damaged)
            assert asyncio.run(probe()) == ""

"""Three empty machines, three commands, and a VM that outlives the one that runs it."""

import pytest

from plasmacloud.cluster.endpoint_list import read_endpoints, write_endpoints
from support.cloud import Cloud, cloud_timeout


@cloud_timeout
@pytest.mark.parametrize("family", ["ipv4", pytest.param("ipv6", marks=pytest.mark.release("scenarios"))])
def test_a_vm_fails_over_when_its_machine_loses_power(tmp_path, family):
    with Cloud(tmp_path, namespaces=True, ipv6=family == "ipv6") as cloud:
        second_token, third_token = cloud.init("h1")
        cloud.join(h2=second_token, h3=third_token)
        assert cloud.on("h2").json("cluster", "failover", "show")["restart_delay_s"] == 15
        cloud.on("h2").ok("cluster", "failover", "set", "--restart-delay", "0s")
        assert cloud.on("h2").json("cluster", "failover", "show")["restart_delay_s"] == 0
        cloud.on("h2").ok("cluster", "failover", "set", "--restart-delay", "5s")  # A machine is silent only after 10 s.
        cloud.on("h2").ok("vm", "create", "ticker", "t1")
        cloud.wait_until_protected("h2")
        before = cloud.on("h2").json("vm", "show", "t1")
        victim = before["host"]
        survivors = cloud.machines.keys() - {victim}
        plasma = cloud.on(min(survivors))

        cloud.servers[victim].process.kill()  # The death of the supervisor alone stops no guest.
        after = plasma.json("vm", "show", "t1")
        assert (after["host"], after["generation"], after["state"]) == (victim, before["generation"], "running")

        def runs_elsewhere():
            vm = plasma.json("vm", "show", "t1")
            return vm["host"] in survivors and vm["state"] == "running"

        def machine_states():
            return {machine["name"]: machine["state"] for machine in plasma.json("cluster", "members")}

        cloud.power_off(victim)
        files = [cloud.machines[name].run_dir / "endpoints" for name in survivors]
        for file in files:  # This is what they know if the first machine dies just after they have joined.
            write_endpoints(file, [cloud.machines[victim].store_endpoint])
        cloud.wait_until(lambda: all(len(read_endpoints(file)) == 3 for file in files), "the survivors find the store")
        cloud.wait_until(runs_elsewhere, "the VM runs on another machine")
        cloud.wait_until(lambda: machine_states()[victim] == "silent", "the dead machine is reported as silent")
        assert plasma.json("cluster", "leave", victim) == {"name": victim, "state": "left"}
        assert machine_states().keys() == survivors

"""A generated cloud is the same as one that an operator installs with `plasma cluster init` and `join`."""

import asyncio
import contextlib
import json
import re
import tomllib

import pytest

from plasmacloud.base import pki
from plasmacloud.cli.cluster.roles import read_server
from plasmacloud.cluster import roles as installed_roles
from plasmacloud.cluster.bootstrap import bootstrap_machine
from plasmacloud.cluster.join.admission import ALL_ROLES
from plasmacloud.sandbox.cloud import plan as cloud_plan
from plasmacloud.sandbox.cloud.installation import install
from plasmacloud.sandbox.cloud.local_cloud import CloudError, LocalCloud
from plasmacloud.sandbox.cloud.plan import DEFAULT_ROLES, CloudPlan, MachinePlan, roles
from plasmacloud.sandbox.network.machines import Machines, machines_problem
from support.wait import DEADLINE_S, wait_until

ROLES = {"n1": roles("store"), "n2": roles("store", "api")}


@contextlib.contextmanager
def two_machines(directory):
    directory.mkdir()
    with contextlib.closing(Machines(list(ROLES), directory)) as machines:
        machines.open()
        plans = (MachinePlan(name, machines.address(name), directory / name, ROLES[name]) for name in ROLES)
        plan = CloudPlan(tuple(plans))
        with contextlib.closing(LocalCloud(plan, directory, machines, timeout_s=DEADLINE_S)) as cloud:
            yield cloud


def run_installer(server, *command, until):
    plan, process = server.plan, server.process
    flags = ["--name", plan.name, "--data-dir", plan.directory, "--roles", ",".join(plan.roles)]
    server.start("cluster", *command, *flags)
    output = process.log_path.read_text
    return wait_until(lambda: re.search(until, output()), explain=output)


async def describe(cloud):
    """Return a cloud's files and records, without its random keys, times and paths."""
    description = {"closed": await cloud.plasma("kv", "get", "/plasmacloud/cluster/v1/closed", "--print-value-only")}
    for settings in ("failover", "migration"):
        description[settings] = json.loads(await cloud.plasma("cluster", settings, "show", "-o", "json"))
    for machine in cloud.plan.machines:
        key, certificate = f"/plasmacloud/cluster/v1/machines/{machine.name}", machine.tls.certificate
        record = json.loads(await cloud.plasma("kv", "get", key, "--print-value-only"))
        assert record.pop("key") == pki.key_digest(certificate)
        assert record.pop("since_ns") > 0
        description[machine.name] = {
            "record": record,
            "config": tomllib.loads(machine.config.read_text().replace(str(machine.directory), "")),
            "files": {file.name: file.stat().st_mode for file in machine.pki.iterdir()},
            "hosts": set(pki.read_certificate(certificate).hosts) - {"127.0.0.1"},
            "roster": sorted(machine.tls.roster.current().values()),
        }
    return description


@pytest.mark.skipif(machines_problem() is not None, reason=str(machines_problem()))
def test_a_generated_cloud_equals_one_made_with_init_and_join(tmp_path):
    with two_machines(tmp_path / "generated") as cloud:
        asyncio.run(cloud.start())
        generated = asyncio.run(describe(cloud))
    with two_machines(tmp_path / "installed") as cloud:
        invitation = run_installer(cloud.servers["n1"], "init", until=r"plasma cluster join (\S+)\n")
        run_installer(cloud.servers["n2"], "join", invitation[1], until="has joined")
        assert generated == asyncio.run(describe(cloud))


@pytest.mark.parametrize("names", [DEFAULT_ROLES, ("store", "console", "metrics", "objects")])
def test_role_tables_equal_those_that_init_writes(tmp_path, names):
    machine = MachinePlan("n1", "10.77.0.1", tmp_path, roles(*names))
    install(CloudPlan((machine,)), bootstrap=True)
    bootstrap_machine(read_server(machine.config)[0], names, tmp_path / "installed.toml")
    assert tomllib.loads(machine.config.read_text()) == tomllib.loads((tmp_path / "installed.toml").read_text())


def test_default_roles_and_ports_are_those_of_an_installed_machine():
    assert DEFAULT_ROLES == ALL_ROLES
    ports = {name: port for name, port in vars(cloud_plan).items() if name.endswith("_PORT")}
    assert ports == {name: getattr(installed_roles, name) for name in ports}


def test_an_invalid_role_table_fails_the_start_with_the_servers_message(tmp_path):
    machine = MachinePlan("n1", "127.0.0.1", tmp_path, roles(store={"no-such-flag": 1}))
    cloud = LocalCloud(CloudPlan((machine,)), tmp_path)
    with contextlib.closing(cloud), pytest.raises(CloudError, match="exited with status 6"):
        asyncio.run(cloud.start())

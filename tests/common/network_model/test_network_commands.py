"""Network management through the CLI, topology files and HTTP, on a real store without OVN."""

import asyncio
import json
import tomllib

import pytest

from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.client import Client
from plasmacloud.common.network_model import records
from plasmacloud.common.network_model.changes import change
from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.common.network_model.exposure import check_exposure
from plasmacloud.common.network_model.topology import FloatingAddress, Network, Port, Topology
from plasmacloud.identity.records import PROJECTS
from plasmacloud.vmc.host.qemu.seed_disk import prepare_seed
from plasmacloud.vmc.model import records as of_vms
from plasmacloud.vmc.model.network_names import ip_address
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.vms import network_checks
from served_cluster import ServedCluster, http
from support.cli import PLASMA
from support.wait import DEADLINE_S, wait_until

SHOP = """# für den Laden
[network.lan]
subnet = "10.0.0.0/24"
backend = "ovn"

[router.gw]
networks = ["lan"]
address = "192.0.2.10/24"

[group.web]
members = ["web1"]
allow = ["tcp/22", "tcp/443"]
allow-out = ["any"]

[floating.www]
address = "192.0.2.20"
to = "web1"
"""


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    with ServedCluster("network", tmp_path_factory.mktemp("store")) as store:
        wait_until(lambda: store.run("network", "list", code=None).exit_code == 0, "the store answers")
        yield store


def with_client(store, work):
    async def main():
        async with Client([store.endpoint], timeout=DEADLINE_S) as client:
            return await work(client)

    return asyncio.run(main())


@pytest.fixture
def store(served, tmp_path):
    """Reset the store to the shop topology and its VM."""
    with_client(served, lambda client: client.delete("/plasmacloud/", prefix=True))
    served.run("kv", "put", of_vms.POOLS + "default", '{"name": "default", "address": ""}')
    (tmp_path / "shop.toml").write_text(SHOP)
    assert "web1 does not exist yet" in served.run("network", "apply", tmp_path / "shop.toml").stderr
    launch(served, "web1", "lan")
    return served


def launch(store, name, network):
    return with_client(store, lambda client: vms.launch(client, "ticker", name, network=network))


def run_network(store, line, code=0):
    return store.run("network", *(word.replace("~", " ") for word in line.split()), code=code).output


def test_networks_read_the_records_that_vms_write():
    assert (records.VMS, records.OWNERS) == (of_vms.VMS, of_vms.OWNERS)
    assert {*records.VmSummary.__struct_fields__} - {"deleted", "devices"} <= {*of_vms.Owner.__struct_fields__}
    assert {"deleted", "devices"} <= {*of_vms.VmSpec.__struct_fields__}


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("create two --subnet 10.0.0.128/25", "overlaps 10.0.0.0/24 of the network lan"),
        ("create two --subnet 192.0.0.0/16", "192.0.2.0/24 of the uplink public overlaps"),
        ("create two --subnet 10.1.0.1/24", "has host bits set"),
        ("create two --subnet fd00::/64", "use IPv4"),
        ("create two --subnet 10.1.0.0/30", "prefix length from /8 to /29"),
        ("create two --subnet 127.1.0.0/24", "overlaps a reserved address range"),
        ("create two --subnet 10.1.0.0/24 --dns 192.0.2.53", "need OVN"),
        ("create two --subnet 10.1.0.0/24 --mtu 9", "--mtu must be a whole number from 576 to"),
        ("create user --subnet 10.1.0.0/24", "this name is reserved"),
        ('create a"b --subnet 10.1.0.0/24', "is not a valid name"),
        ("create lan --subnet 10.1.0.0/24", "network lan already exists"),
        ("set lan --subnet 10.1.0.0/24", "the VM web1 is on the network lan"),
        ("delete lan", "router gw needs the network lan"),
        ("router delete gw", "floating www needs a router"),
        ("router create two --network lan", "would have two routers"),
        ("router set gw --via 198.51.100.1", "an external address in the same subnet"),
        ("router set gw --address 192.0.2.10", "has no prefix length"),
        ("router set gw --remove-network lan", "web1 would not be behind the router"),
        ("group set web --allow tcp/0", "ports must be between 1 and 65535"),
        ("group set web --allow tcp/1~||~1", "is not a valid rule"),
        ("group set web --allow tcp/1~to~lan", "is not a valid rule"),
        ("group set web --allow tcp/1~from~x)||(1", "needs a group or network"),
        ("group set web --remove-allow tcp/80", "current values: tcp/22, tcp/443"),
        ("floating create two --address 192.0.2.10 --to x", "for both the router gw and"),
        ("floating create two --address 192.0.2.21 --to web1", "two floating addresses"),
        ("floating create two --address 192.0.2.21 --to web2", "would open every port of web2"),
        ("group set web --remove-member web1", "would open every port of web1"),
        ("balancer create two --address 10.0.0.2 --port 80", "for both the VM web1 and"),
        ("port create web1 --network lan --host h1", "is the name of a VM"),
        ("port create two --network lan --host h1,h2", "is not a valid host name"),
        ("port create two --network lan --host h1 --address 10.9.0.2", "is not in 10.0.0.0/24"),
        ("confirm", "no change is awaiting confirmation"),
    ],
)
def test_a_refusal_names_its_cause_and_changes_nothing(store, line, words):
    before = run_network(store, "export")
    assert words in run_network(store, line, code=3)
    assert run_network(store, "export") == before


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_topology_file_round_trips_however_it_was_saved(store, tmp_path, encoding):
    (file := tmp_path / "saved.toml").write_bytes(SHOP.replace("\n", "\r\n").encode(encoding))
    assert run_network(store, f"apply {file} --prune") == "nothing to change\n"
    assert tomllib.loads(run_network(store, "export")) == tomllib.loads(SHOP)


@pytest.mark.parametrize(
    ("right", "wrong", "message"),
    [
        ("allow =", "alow =", "[group.web]: alow is not a known field"),
        ("[router.", "[ruoter.", "'ruoter' is not expected"),
        ('= "web1"', "= 1", "[floating.www]: to must be text"),
    ],
)
def test_a_typo_is_reported_with_its_table(store, tmp_path, right, wrong, message):
    (file := tmp_path / "typo.toml").write_text(SHOP.replace(right, wrong))
    assert f"typo.toml: {message}" in run_network(store, f"apply {file}", code=3)


def test_concurrently_launched_vms_get_distinct_addresses(store):
    assert "is a socket network" in run_network(store, "create small --subnet 10.1.0.0/28")
    launches = lambda client: (vms.launch(client, "ticker", f"v{n}", network="small") for n in range(13))  # noqa: E731
    done = with_client(store, lambda client: asyncio.gather(*launches(client), return_exceptions=True))
    (refused,) = [each for each in done if isinstance(each, Exception)]
    assert "all 12 addresses of the network small" in str(refused)
    got = {ip_address(each): each.name for each in done if each is not refused}
    assert got.keys() == {f"10.1.0.{n}" for n in range(2, 14)}
    store.run("vm", "set", got["10.1.0.5"], "--network", "small")
    assert store.ask("show", "small")["members"][got["10.1.0.5"]]["address"] == "10.1.0.5"
    store.run("vm", "set", got["10.1.0.5"], "--network", "lan")
    assert ip_address(launch(store, "late", "small")) == "10.1.0.5"
    assert "late would not be on an OVN network" in run_network(store, "group set web --member late", code=3)
    assert "small is a socket network" in run_network(store, "router set gw --network small", code=3)


def test_an_undeclared_network_keeps_working(store):
    assert launch(store, "old", "plain").segment == "plain"
    assert "the VM old already uses an implicit network named plain" in run_network(
        store, "create plain --subnet 10.1.0.0/24", code=3
    )


def test_a_further_nic_keeps_its_network_from_being_created(store):
    store.run("vm", "nic", "add", "web1", "back")
    assert "web1 already uses an implicit network" in run_network(store, "create back --subnet 10.1.0.0/24", code=3)
    assert ["back", "-", "implicit", "1", "-"] in map(str.split, run_network(store, "list").splitlines())


def test_a_further_nic_and_its_network_are_not_created_at_the_same_time(store, monkeypatch):
    read = network_checks.read_address_space

    async def read_and_lose_the_race(client):
        monkeypatch.undo()
        state = await read(client)
        await change(client, lambda now: now.with_one("network", "back", Network("10.1.0.0/24")))
        return state

    monkeypatch.setattr(network_checks, "read_address_space", read_and_lose_the_race)
    assert "only the first NIC can join back" in store.run("vm", "nic", "add", "web1", "back", code=3).output


def test_a_further_nic_of_an_earlier_release_keeps_its_network_from_being_deleted(store):
    run_network(store, "create back --subnet 10.1.0.0/24")
    store.run("kv", "put", of_vms.VMS + "old", '{"uuid": "1", "devices": {"nics": [{"slot": 1, "network": "back"}]}}')
    assert "the VM old is on the network back" in run_network(store, "delete back", code=3)


def test_a_mistyped_network_is_refused_and_a_new_one_is_announced(store):
    for command in (("create", "ticker", "web2"), ("set", "web1")):
        assert "did you mean lan?" in store.run("vm", *command, "--network", "lna", code=3).stderr
    created = store.run("vm", "create", "ticker", "web2", "--network", "other", "--stopped")
    assert "other is a new, isolated network without other VMs; the existing networks are lan" in created.stderr
    assert "isolated" not in store.run("vm", "create", "ticker", "web3", "--network", "other", "--stopped").stderr


def test_only_one_slip_of_the_keyboard_is_a_typo():
    assert all(network_checks.is_typo(name, "front") for name in ("fornt", "frnt", "fronnt", "frint", "ront", "fronts"))
    assert not any(network_checks.is_typo(name, "front1") for name in ("front1", "front2", "front", "fr", "back"))


def test_a_blank_disk_needs_a_size_also_in_a_pool_that_lists_that_image(store):
    store.run("kv", "put", of_vms.POOLS + "default", '{"name": "default", "address": "", "images": ["blank"]}')
    assert "a blank disk needs a size" in store.run("vm", "create", "blank", "new", code=None).stderr
    store.run("vm", "create", "blank", "new", "--disk", "1GiB", "--stopped")


def test_a_change_that_blocks_ssh_stays_unless_its_trial_is_not_confirmed(store):
    def rules():
        return store.ask("group", "list")["group"]["web"]["allow"]

    assert "lock" not in run_network(store, "group set web --remove-allow tcp/443")
    narrow = "group set web --remove-allow tcp/22 --allow TCP/22~~from~198.51.100.0/24"
    assert "would be changed" in run_network(store, f"{narrow} --dry-run")
    assert "web1 would accept SSH only from 198.51.100.0/24" in run_network(store, f"{narrow} --trial 2s")
    wait_until(lambda: rules() == ["tcp/22"], "rolling back")
    for ending, left in (("revert", "tcp/22"), ("confirm", "tcp/22 from 198.51.100.0/24")):
        run_network(store, f"{narrow} --trial 10m")
        assert rules() != ["tcp/22"]
        assert "is unconfirmed" in run_network(store, "group create other", code=3)
        run_network(store, ending)
        assert rules() == [left]
    said = run_network(store, "floating delete www")
    assert ("no longer accept SSH at 192.0.2.20" in said, "rolling back" in said) == (True, False)


def test_a_topology_of_a_newer_version_is_not_overwritten(store):
    store.run("kv", "put", records.TOPOLOGY, '{"firewall": {}}')
    assert "cannot be read" in run_network(store, "group create other", code=3)
    assert "cannot be read" in run_network(store, "status", code=1)


def test_networks_are_managed_through_the_http_api(store, tmp_path):
    listen = f"127.0.0.1:{free_ports(1)[0]}"
    (tmp_path / "token").write_text("t" * 32)
    (tmp_path / "token").chmod(0o600)
    words = ["vm", "serve", "--listen", listen, "--endpoints", store.endpoint, "--token-file", str(tmp_path / "token")]
    store.servers["api"] = ManagedProcess("api", [*PLASMA, *words], log_path=tmp_path / "api.log")
    store.servers["api"].start()
    wait_until(lambda: http(f"http://{listen}/readyz")[0] == 200, "it serves")

    def call(method, path, body=None, token="t" * 32):
        sent = None if body is None else json.dumps(body).encode()
        status, text, _ = http(f"http://{listen}/v1/{path}", sent, {"Authorization": f"Bearer {token}"}, method)
        return status, json.loads(text)

    try:
        assert call("GET", "topology") == (200, tomllib.loads(SHOP))
        assert call("PUT", "networks/db", {"subnet": "10.2.0.0/24"}, token="wrong")[0] == 401
        assert call("PUT", "networks/db", {"subnet": "10.2.0.0/24"})[1]["differences"] == ["network db: created"]
        assert (
            call("GET", "networks/db")[1]
            == call("GET", "networks")[1]["db"]
            == {"subnet": "10.2.0.0/24", "backend": "socket"}
        )
        bodies = ({"subnet": "10.2.0.0/25"}, {"subnet": "x"}, {"subnet": "10.3.0.0/24", "sub": 1})
        assert [call("PUT", "networks/x", body)[0] for body in bodies] == [409, 400, 400]
        assert [call("DELETE", "networks/db")[0] for _ in range(2)] == [200, 404]
        assert call("PUT", "security-groups/web?trial=60", {"members": ["web1"]})[1]["trial_s"] == 60
        assert call("GET", "topology/status")[1]["on_trial"]
        assert call("POST", "topology/revert")[0] == 200
        assert call("PUT", "topology", tomllib.loads(SHOP))[1]["differences"] == []
        assert "is not running" in call("GET", "topology/trace?from=web1&to=192.0.2.1&service=icmp")[1][0]["text"]
    finally:
        store.servers.pop("api").stop()


def test_a_file_that_omits_a_member_does_not_take_it_out_of_its_last_group(store, tmp_path):
    shop = tmp_path / "shop.toml"
    run_network(store, "group set web --member web2 --no-wait")
    assert "omits web2 from the security group web" in run_network(store, f"apply {shop} --no-wait", code=3)
    assert "web2" in run_network(store, "export")
    run_network(store, "group create other --member web2 --no-wait")
    assert "group web" in run_network(store, f"apply {shop} --no-wait")
    run_network(store, f"apply {shop} --prune --no-wait")
    assert "web2" not in run_network(store, "export")


def test_a_project_applies_its_file_again_with_plain_member_names(store, tmp_path):
    store.run("kv", "put", PROJECTS + "shop", '{"name": "shop"}')
    (file := tmp_path / "groups.toml").write_text('[group.db]\nmembers = ["db1"]\n')
    apply = f"apply {file} --project shop --no-wait"
    assert "created" in run_network(store, apply)
    assert "nothing to change" in run_network(store, apply)
    run_network(store, "group set db --member db2 --project shop --no-wait")
    hint = run_network(store, apply, code=3).split("`")[1]
    run_network(store, f"{hint.removeprefix('plasma network')} --no-wait")
    assert "nothing to change" in run_network(store, apply)


def test_an_unfiltered_floating_address_may_stay_but_not_reach_a_further_vm():
    before = Topology(port={"vip": Port("lan", members=("a",))}, floating={"www": FloatingAddress("192.0.2.20", "vip")})
    check_exposure(before, before)
    with pytest.raises(NetworkError, match="every port of b"):
        check_exposure(before, before.with_one("port", "vip", Port("lan", members=("a", "b"))))


@pytest.mark.parametrize(
    "line",
    [
        "set lan --subnet6 fd00:1::/64",
        "router set gw --address6 2001:db8::10/64",
        "group set web --allow any~from~::/0",
        "group set web --allow vrrp",
        "port create vip --network lan --member web1",
    ],
)
def test_ipv6_vrrp_and_shared_addresses_are_accepted(store, line):
    run_network(store, line)
    assert "web1" in run_network(store, "list")


def test_cloud_init_enables_dhcpv6_once_the_network_has_ipv6(store, tmp_path):
    def seed():
        with_client(store, lambda client: prepare_seed(client, tmp_path, spec, 1))
        return next(tmp_path.glob("*.seed")).read_bytes()

    data = of_vms.CloudInit(user_data="")
    spec = with_client(store, lambda client: vms.launch(client, "ticker", "web2", network="lan", cloud_init=data))
    assert b"dhcp6" not in seed()
    run_network(store, "set lan --subnet6 fd00:1::/64")
    assert b'"dhcp6": true' in seed()
    assert "fd00:1::3" in run_network(store, "show lan")

"""A machine's further addresses: their validation, their use by the roles, and changing them in the file."""

import pytest
from msgspec.structs import replace

from plasmacloud.base import pki
from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.cluster.roles import read_server
from plasmacloud.cluster import bootstrap
from plasmacloud.cluster.address_edit import with_addresses
from plasmacloud.cluster.certificate_renewal import address_warnings, check_addresses
from plasmacloud.cluster.join.admission import PROTOCOL, JoinRequest, Refused, decide
from plasmacloud.cluster.join.server import hosts_of
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.records import MachineRecord, TokenRecord
from plasmacloud.cluster.roles import KINDS

MACHINE = MachineConfig(name="n1", address="10.0.0.1", storage_address="10.0.2.1")
FILE = """\
name = "n1"
address = "10.0.0.1"  # rack 4
storage-address = "10.0.2.1"
endpoints = ["10.0.0.1:2379", "10.0.0.11:2379", "110.0.0.1:2379"]

[pool]
listen = "10.0.2.1:10900"
"""


def test_disks_and_migrations_use_the_storage_address():
    assert KINDS["pool"].flags(MACHINE, {})["listen"] == "10.0.2.1:10809"
    host = KINDS["host"].flags(MACHINE, {})
    assert (host["listen"], host["migration-address"]) == ("10.0.0.1:7390", "10.0.2.1")


@pytest.mark.parametrize("value", ["10.0.2.1/24", "10.0.2.1:1", "0.0.0.0", "fd00::1", "n1", "10.0.0.1"])
def test_an_unusable_address_is_reported_with_its_key(tmp_path, value):
    (file := tmp_path / "server.toml").write_text(FILE.replace('"10.0.2.1"', f'"{value}"'))
    with pytest.raises(ConfigError, match=r"server\.toml: storage-address: "):
        read_server(file)


@pytest.mark.parametrize(
    ("address", "listen", "lacking"),
    [("10.0.0.1", "0.0.0.0", []), ("10.0.0.1", "10.0.0.8", ["10.0.0.8"]), ("10.0.0.9", "127.0.0.1", ["10.0.0.9"])],
)
def test_a_listener_that_the_certificate_lacks_causes_a_warning(tmp_path, address, listen, lacking):
    pki.init_authority(tmp_path)
    certificate = pki.issue(tmp_path, "n1", ["10.0.0.1"])
    text = FILE.replace('"10.0.0.1"', f'"{address}"').replace("10.0.2.1:", f"{listen}:")
    (file := tmp_path / "server.toml").write_text(f'pki = "{tmp_path}"\n{text}')
    machine, roles = read_server(file)
    assert address_warnings(machine, [role.argv for role in roles]) == [
        f"{certificate.path} is not valid for {host}, so TLS clients will refuse that address" for host in lacking
    ]


def test_an_address_that_the_certificate_lacks_is_reported(tmp_path):
    pki.init_authority(tmp_path)
    certificate = pki.issue(tmp_path, "n1", ["10.0.0.1"])
    with pytest.raises(ConfigError, match=r"not valid for 10\.0\.2\.1"):
        check_addresses(replace(MACHINE, pki=str(tmp_path)))
    pki.renew(tmp_path, certificate.path, ["10.0.2.1"])
    check_addresses(replace(MACHINE, pki=str(tmp_path)))


def test_a_change_of_address_keeps_comments_and_other_machines():
    new = MachineConfig(name="n1", address="10.0.7.1", second_address="10.0.1.1")
    assert with_addresses(FILE, MACHINE, new).splitlines() == [
        'name = "n1"',
        'address = "10.0.7.1"  # rack 4',
        'endpoints = ["10.0.7.1:2379", "10.0.0.11:2379", "110.0.0.1:2379"]',
        'second-address = "10.0.1.1"',
        "",
        "[pool]",
        'listen = "10.0.7.1:10900"',
    ]


def test_a_host_joins_a_cluster_with_a_storage_network_only_with_an_address_of_its_own_there():
    first = MachineRecord(name="n1", address="10.0.0.1", storage_address="10.0.2.1", key="1", roles=("store", "pool"))
    request = JoinRequest(
        protocol=PROTOCOL, secret="", name="n2", address="10.0.0.2", ports=(), proof="", now_s=0, request=""
    )

    def join(**fields):
        asked = replace(request, **fields)
        return decide(asked, key="2", token=TokenRecord(), machines={"n1": first}, members=["n1"], now_s=0)

    with pytest.raises(Refused, match="has a storage network"):
        join()
    with pytest.raises(Refused, match="is the address of n1"):
        join(storage_address="10.0.2.1")
    assert hosts_of(join(storage_address="10.0.2.2")) == ["10.0.0.2", "10.0.2.2", "n2"]
    assert join(witness=True).witness


@pytest.mark.parametrize(("ipv4", "detected"), [([], "fd00::1"), (["10.0.0.1"], "10.0.0.1")])
def test_the_stable_ipv6_address_is_detected_only_without_an_ipv4_address(tmp_path, monkeypatch, ipv4, detected):
    (listing := tmp_path / "if_inet6").write_text(
        "00000000000000000000000000000001 01 80 10 80       lo\n"
        "fe800000000000000000000000000001 02 40 20 80     eth0\n"
        "fd000000000000000000000000000001 02 40 00 80     eth0\n"
        "fd000000000000000000000000000002 02 40 00 01     eth0\n"
        "fd000000000000000000000000000003 02 40 00 a0     eth0\n"
        "fd010000000000000000000000000001 03 40 00 80  docker0\n"
    )
    monkeypatch.setattr(bootstrap, "_IPV6_ADDRESSES", listing)
    monkeypatch.setattr(bootstrap, "_ipv4_addresses", lambda: ipv4)
    assert bootstrap.own_address() == detected

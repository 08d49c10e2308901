"""The address and login options become cloud-init data, and copies do not inherit addresses."""

import pytest
import yaml
from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.model.devices import Devices
from plasmacloud.vmc.model.guest_copies import is_bound_to_one_vm, with_instance_id, with_own_addresses
from plasmacloud.vmc.model.guest_network import check_interfaces, check_network_settings, network_config
from plasmacloud.vmc.model.network_warnings import network_warnings
from plasmacloud.vmc.model.records import CloudInit, HostRecord, VmSpec
from plasmacloud.vmc.model.vendor_data import vendor_data, vendor_data_of

MAC = "52:54:00:12:34:56"  # YAML would read it as a number in base 60.
PLAIN = VmSpec(
    name="db", uuid="1", image="", segment="vmbr0", devices=Devices(mac=MAC), cloud_init="1", vendor_data=True
)
STATIC = replace(PLAIN, ip=("192.0.2.5/32",), gateway=("192.0.2.1",), managed_network=True)
SEED = CloudInit(user_data="")


def first_nic(spec):
    return yaml.safe_load(network_config(spec))["ethernets"]["eth0"]


def test_a_vm_without_options_gets_only_the_hook():
    assert (network_config(PLAIN), vendor_data_of(PLAIN, SEED)) == (b"", vendor_data(MAC))


def test_a_gateway_outside_the_subnet_is_on_link():
    route = {"to": "0.0.0.0/0", "via": "192.0.2.1", "on-link": True}
    assert first_nic(STATIC) == {"match": {"macaddress": MAC}, "addresses": ["192.0.2.5/32"], "routes": [route]}


@pytest.mark.parametrize("original", [PLAIN, STATIC])
def test_a_copy_uses_dhcp_under_its_own_client_id(original):
    warnings = []
    copy = with_own_addresses(original, warnings.append)
    assert first_nic(copy) == {"match": {"macaddress": MAC}, "dhcp4": True, "dhcp-identifier": "mac"}
    assert len(warnings) == len(original.ip)


def test_a_user_name_stays_text_beside_the_hook():
    config, hook = yaml.safe_load(vendor_data_of(PLAIN, replace(SEED, user="no")))
    assert (yaml.safe_load(config["content"]), hook["content"].encode()) == ({"user": {"name": "no"}}, vendor_data(MAC))


def test_a_clone_is_a_new_instance_despite_the_users_meta_data():
    seed = with_instance_id(replace(SEED, meta_data="instance-id: one\nregion: eu\n"), "two")
    assert yaml.safe_load(seed.meta_data) == {"instance-id": "two", "region": "eu"}


def test_only_static_and_mac_addresses_bind_a_network_config():
    assert all(map(is_bound_to_one_vm, ["addresses:\n - 10.0.0.2/24", "type: static", f"macaddress: {MAC}"]))
    assert not is_bound_to_one_vm("dhcp4: true # no macaddress\nnameservers: {addresses: [10.0.0.1]}")


@pytest.mark.parametrize("text", ["192.0.2.5", "192.0.2.0/24", "192.0.2.05/24", "224.0.0.1/24", "db/24"])
def test_an_unusable_address_is_refused(text):
    with pytest.raises(ConfigError, match="not a host address"):
        check_interfaces([text])


@pytest.mark.parametrize(
    ("spec", "seed", "message"),
    [
        (replace(STATIC, segment=""), SEED, "no first NIC"),
        (replace(STATIC, ip=()), SEED, "does not match"),
        (STATIC, replace(SEED, network_config="version: 2"), "cannot be combined"),
    ],
)
def test_contradictory_settings_are_refused(spec, seed, message):
    with pytest.raises(ConfigError, match=message):
        check_network_settings(spec, seed, [])


def test_a_network_with_the_name_of_a_bridge_causes_one_warning():
    host = HostRecord(name="h", incarnation="", boot_id="", accelerator="", qemu="", cpus=1, memory_mib=1)
    hosts = [replace(host, bridges=("vmbr0",))]
    assert "write bridge:vmbr0" in next(network_warnings(None, PLAIN, hosts))
    assert [*network_warnings(PLAIN, PLAIN, hosts), *network_warnings(None, PLAIN, [host])] == []

"""Names and addresses that look like numbers keep their meaning in YAML."""

import pytest
import yaml

from plasmacloud.base.files.documents import load_yaml
from plasmacloud.vmc.model.cloud_init import files_of
from plasmacloud.vmc.model.records import CloudInit


def test_nothing_is_read_in_base_8_or_60():
    document = load_yaml("010:\n  vlan: 0100\n  mac: 52:54:00:12:34:56\n  cpus: 10\n  priority: 0\nno: 1")
    assert document == {"010": {"vlan": "0100", "mac": "52:54:00:12:34:56", "cpus": 10, "priority": 0}, "no": 1}


@pytest.mark.parametrize("name", ["101", "0x1f", "2030-01-01", "no", "null", "web"])
def test_a_host_name_reaches_the_guest_as_text(name):
    meta_data = files_of(CloudInit(user_data=""), f"{name}@shop", "i-1")["meta-data"]
    assert yaml.safe_load(meta_data)["local-hostname"] == name

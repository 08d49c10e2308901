"""The boot hook moves a guest's netplan configuration to a new MAC address, and otherwise changes nothing."""

import subprocess

import pytest

from plasmacloud.vmc.model.vendor_data import vendor_data

OLD, NEW = "52:54:00:00:00:0a", "52:54:00:00:00:0b"
FIRST_BOOT = f"network:\n ethernets:\n  ens3:\n   dhcp4: true\n   match:\n    macaddress: '{OLD}'\n"
MOVED = FIRST_BOOT.replace(OLD, NEW).replace("true\n", "true\n   dhcp-identifier: mac\n")


@pytest.mark.parametrize(
    ("configuration", "nics", "moves"),
    [
        pytest.param(FIRST_BOOT, [NEW], True, id="copy"),
        pytest.param(MOVED.replace(NEW, OLD), [NEW], True, id="copy of a copy"),
        pytest.param(MOVED, [NEW], False, id="second boot"),
        pytest.param(FIRST_BOOT, [NEW, OLD], False, id="old NIC present"),
        pytest.param(FIRST_BOOT, [], False, id="no NIC"),
        pytest.param(FIRST_BOOT + "   addresses: [10.0.0.2/24]\n", [NEW], False, id="static address"),
        pytest.param(FIRST_BOOT * 2, [NEW], False, id="several NICs"),
    ],
)
def test_only_a_dhcp_configuration_whose_nic_is_gone_is_moved(tmp_path, configuration, nics, moves):
    (file := tmp_path / "50-cloud-init.yaml").write_text(configuration)
    for mac in nics:
        (tmp_path / mac).mkdir()
        (tmp_path / mac / "address").write_text(f"{mac}\n")
    hook = vendor_data(NEW).decode().replace("/etc/netplan", ".").replace("/sys/class/net", ".")
    script = f"netplan() {{ :; }}; systemctl() {{ echo restarted; }}\n{hook}"
    output = subprocess.check_output(["sh", "-c", script], cwd=tmp_path, text=True, timeout=60)
    assert (file.read_text(), output) == ((MOVED, "restarted\n") if moves else (configuration, ""))

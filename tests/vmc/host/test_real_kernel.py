"""What namespaces cannot show, on Debian's own kernel: OVN's kernel datapath, VLANs, vhost-net and a KVM guest.

One emulated machine without a NIC runs `real_kernel_program` for several minutes, and the tests judge its observations.
"""

import hashlib
import json
import re
import shutil
import sys
from pathlib import Path

import pytest
import real_kernel_program
from device_guest import ensure_images
from emulated_machine import debian_kernel, emulated_machine
from host_rig import running

from support.wait import wait_until

pytestmark = [pytest.mark.release("nested-kvm"), pytest.mark.timeout(3000)]

INTACT = f"{hashlib.md5(real_kernel_program.PAYLOAD).hexdigest()}  -"
MODULES = (
    "crc32c_generic",
    "openvswitch",
    "vport_geneve",
    "nf_conntrack_netlink",
    "veth",
    "8021q",
    "sch_ingress",
    "cls_bpf",
)
VIRTIO_NET_F_HOST_TSO4 = 11


@pytest.fixture(scope="module")
def observed(tmp_path_factory: pytest.TempPathFactory) -> dict:
    if not shutil.which("ovn-northd"):
        pytest.skip("OVN is not installed")
    kernel, shared = debian_kernel(tmp_path_factory.mktemp("kernel")), tmp_path_factory.mktemp("machine")
    disk = Path(shutil.copyfile(ensure_images()[0], shared / "disk.raw"))
    shutil.copy(real_kernel_program.__file__, shared / "program.py")
    script = f"{sys.executable} /shared/program.py inside-the-emulated-machine && touch /shared/complete\n"
    machine = emulated_machine(kernel, shared, script + "tail -n 100 /ovn?/*.log >/shared/ovn.log", modules=MODULES)
    with running(machine):
        wait_until(lambda: not machine.running, "the machine has powered off", timeout=2400)
    assert (shared / "complete").exists(), machine.log_path.read_text(errors="replace")
    lines = (shared / "observations").read_text().splitlines()
    return dict(map(json.loads, lines)) | {"sector": disk.read_bytes()[100 * 512 : 101 * 512]}


def test_a_confined_kvm_guest_boots_from_scsi_and_uses_the_devices_of_version_4(observed: dict) -> None:
    assert observed["kvm"]
    assert "Uid:\t0" not in observed["status"]
    assert "Seccomp:\t2" in observed["status"]
    assert observed["sector"].startswith(b"written\n")
    assert observed["sleep"] == "supports S0 S5"
    assert observed["spinlocks"] == "PV spinlocks enabled"
    assert observed["entropy"] == "16"
    assert observed["page reporting"] == "Free page reporting enabled"
    assert observed["generation ID"] == "15", "the ACPI device is present and enabled"


def test_vhost_net_serves_one_queue_per_vcpu(observed: dict) -> None:
    assert observed["queues"] == "rx-0 rx-1 rx-0 rx-1"
    assert len(observed["vhost wakeups"]) == 4
    assert sum(observed["vhost wakeups"]) > 50, "the packets went through these threads"
    assert observed["TAPs left"] == ""


def test_ovn_on_the_kernel_datapath_serves_dhcp_tunnels_nat_and_security_groups(observed: dict) -> None:
    assert observed["datapath"].startswith("system@ovs-system")
    assert "genev_sys_6081" in observed["datapath"]
    assert observed["features"][VIRTIO_NET_F_HOST_TSO4] == "1"
    assert "lease of 10.0.0.5 obtained" in observed["dhcp"]
    assert (observed["geneve"], observed["nat"], observed["allowed port"]) == (INTACT, INTACT, INTACT)
    assert observed["blocked port"] == "0"


def test_the_kernel_datapath_carries_ipv6_and_drops_a_forged_router_advertisement(observed: dict) -> None:
    assert (observed["ipv6"], observed["ipv6 routers"]) == (INTACT, "via fe80::850:aff:fe00:1")


def test_the_kernel_datapath_takes_over_a_balanced_connection_and_still_passes_its_reset(observed: dict) -> None:
    assert observed["handover"] == ["TimeoutError", "early", "reply", "ConnectionResetError"]
    assert observed["accepts resets"] == "1", "otherwise that depends on the sequence number"
    assert int(re.search(r"dport=5432.*timeout=(\d+)", observed["entry"])[1]) > 3600, "it may stay idle"


def test_the_kernel_datapath_lets_the_probes_of_uplinks_and_tunnels_see_their_answers(observed: dict) -> None:
    assert observed["responders"] == ["192.0.2.1", "10.1.0.2"]


def test_a_nic_reaches_only_its_tagged_vlan_and_leaves_the_bridge_its_address(observed: dict) -> None:
    assert observed["vlan"] == INTACT
    assert observed["reachable VLANs"] == "20"
    assert observed["bridge address"] == "f8:f2:1e:00:00:01"

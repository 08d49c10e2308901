"""The KVM path on a machine without KVM: two hosts run inside an emulated machine whose AMD processor can nest guests.

The test takes several minutes, and belongs to `./dev release-check nested-kvm`.

It says nothing about speed, or about Intel processors.
"""

import json
import sys
from pathlib import Path

import pytest
from emulated_machine import PATIENT_HOST, debian_kernel, emulated_machine
from host_rig import running

from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.client import SyncClient
from plasmacloud.guests.ticker import Tick, find_flaws, read_disk
from plasmacloud.vmc.model import records
from support.cli import PLASMA, Cli
from support.store import Store
from support.wait import DEADLINE_S, wait_until

SLOW_S = 600.0

SCRIPT = """
ip link add br0 up type bridge vlan_filtering 1
ip link set eth0 up; ip address add 10.0.2.15/24 dev eth0
for port in {ports}; do /applets/nc -ll -p $port -e /applets/nc 10.0.2.2 $port & done
host() {{
    exec {python} /shared/host.py --endpoints {endpoint} --timeout 30s host run --name $1 --data-dir /$1 \\
        --listen 127.0.0.1:$2 --lease 30s --memory 256MiB >/shared/$1.log 2>&1
}}
host h1 7390 &
until grep -q "managing VMs" /shared/h1.log; do sleep 2; done
host h2 7391 &
keeper=$!
until [ -e /shared/kill-h2 ]; do sleep 1; done
grep -h "^Uid\\|^Seccomp:" /proc/$(pidof qemu-system-x86_64)/status >/shared/confined
kill -9 $keeper
until [ -e /shared/plugged ]; do sleep 1; done
(ls -l /proc/$(pidof qemu-system-x86_64)/fd; bridge vlan) >/shared/nic
"""


@pytest.mark.release("nested-kvm")
@pytest.mark.timeout(1800)
def test_a_guest_boots_migrates_and_fails_over_under_kvm(store: Store, tmp_path: Path) -> None:
    command = [*PLASMA, "--endpoints", store.endpoints[0]]

    plasma = Cli("--endpoints", store.address, "--timeout", "60s").ok

    def newest() -> Tick:
        disks = list((tmp_path / "pool" / "disks").glob("clock-*.raw"))
        return (read_disk(disks[0]).state if disks else None) or Tick(0, 0)

    def ticks_on(host: str, boot: int) -> None:
        before = newest().counter
        wait_until(
            lambda: newest().counter > before + 5 and newest().boot == boot, f"it ticks on {host}", timeout=SLOW_S
        )
        assert json.loads(plasma("vm", "show", "clock", "-o", "json"))["host"] == host

    (port,) = free_ports(1)
    serve = [*command, "pool", "serve", "--data-dir", str(tmp_path / "pool"), "--listen", f"127.0.0.1:{port}"]
    shared = tmp_path / "machine"
    shared.mkdir()
    (shared / "host.py").write_text(PATIENT_HOST)
    endpoint = store.endpoints[0]
    script = SCRIPT.format(ports=f"{endpoint.rpartition(':')[2]} {port}", python=sys.executable, endpoint=endpoint)
    machine = emulated_machine(debian_kernel(tmp_path), shared, script, nic="user,model=virtio-net-pci")
    with (
        running(ManagedProcess("pool", serve, log_path=tmp_path / "pool.log"), machine),
        SyncClient(store.endpoints, timeout=DEADLINE_S) as client,
    ):
        wait_until(
            lambda: len(client.get(records.HOSTS, prefix=True).kvs) == 2 or not machine.running,
            "the hosts are there",
            timeout=SLOW_S,
        )
        hosts = [records.decode_record(kv.value, records.HostRecord) for kv in client.get(records.HOSTS, prefix=True)]
        assert [host.accelerator for host in hosts] == ["kvm", "kvm"], machine.log_path.read_text()
        assert all(host.cpu_models for host in hosts)

        windows = ("--guest-type", "windows", "--firmware", "bios", "--memory", "64MiB")  # KVM must accept its options.
        plasma("vm", "create", "ticker", "clock", *windows, "--within", "5m")
        ticks_on("h1", boot=1)
        spec = records.decode_record(client.get(records.VMS + "clock").kvs[0].value, records.VmSpec)
        assert spec.hardware == 5
        assert spec.cpu_model.startswith(f"{hosts[0].cpu_models[0]},+")
        plasma("vm", "migrate", "clock", "--to", "h2", "--within", "5m")
        ticks_on("h2", boot=1)
        (shared / "kill-h2").touch()
        ticks_on("h1", boot=2)
        assert find_flaws(read_disk(next((tmp_path / "pool" / "disks").glob("clock-*.raw")))) == ()
        assert "Uid:\t0" not in (shared / "confined").read_text()
        assert "Seccomp:\t2" in (shared / "confined").read_text()

        plasma("vm", "nic", "add", "clock", "bridge:br0", "--vlan", "20", "--within", "5m")
        (shared / "plugged").touch()
        wait_until(lambda: not machine.running, "the machine has powered off", timeout=SLOW_S)
        assert "/dev/vhost-net" in (shared / "nic").read_text()
        assert "20 PVID Egress Untagged" in (shared / "nic").read_text()

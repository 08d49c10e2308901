"""Debian's own kernel, udev, netplan and cloud-init in guests of a cluster of three hosts.

Set PLASMA_TEST_DEBIAN to a directory to keep the guest's image between runs.
"""

import os
import signal
import subprocess
import sys
from pathlib import Path

import bcrypt
import pytest
from foreign_vms import UUID, write_ova, write_proxmox

from plasmacloud.base.process import free_ports
from plasmacloud.base.system_tools import environment
from plasmacloud.sandbox.network import enter
from support.cli import start_process
from support.cloud import require_namespaces, require_qemu
from support.up import Up
from support.wait import wait_until

pytestmark = [pytest.mark.release("third-party"), pytest.mark.timeout(3600)]
BOOT_S = 900


@pytest.fixture(scope="module")
def debian(tmp_path_factory):
    directory = Path(os.environ.get("PLASMA_TEST_DEBIAN") or tmp_path_factory.mktemp("debian"))
    if not (directory / "root.raw").exists():
        if os.geteuid() != 0:
            pytest.skip("building the Debian guest needs root")
        subprocess.run([Path(__file__).with_name("build_debian_guest.sh"), directory], check=True, timeout=1800)
    return directory


@pytest.fixture
def up(debian, tmp_path):
    require_qemu()
    require_namespaces()
    with Up(tmp_path, "--vms") as up:
        yield up
        up.stop(signal.SIGTERM)


def on_host(up, host):
    return [sys.executable, "-I", "-S", enter.__file__, str(up.machine_pid(host))]


def ssh(debian, destination, script, prefix=()):
    """Wait until the guest has run the script, and return its output."""
    options = ["StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "BatchMode=yes", "ConnectTimeout=30"]
    argv = [*prefix, "ssh", "-nF/dev/null", "-i", debian / "key", *(f"-o{it}" for it in options), destination, script]
    return wait_until(
        lambda: subprocess.run(argv, stdout=subprocess.PIPE, check=True, text=True, env=environment(), timeout=120),
        f"{destination} answers",
        timeout=BOOT_S,
        tolerate=(subprocess.SubprocessError,),
    ).stdout


@pytest.mark.parametrize(
    ("write", "address", "mac"),
    [
        pytest.param(write_ova, "192.0.2.192", "00:50:56:01:02:03", id="ova"),
        pytest.param(write_proxmox, "192.0.2.18", "bc:24:11:00:00:18", id="proxmox"),
        pytest.param(lambda *it: write_proxmox(*it, "machine: q35\n"), "192.0.2.6", "bc:24:11:00:00:18", id="q35"),
    ],
)
def test_an_imported_guest_answers_ssh_unchanged_and_survives_its_host(up, debian, tmp_path, write, address, mac):
    def show():
        return up.plasma.json("vm", "show", "db")

    def in_guest(script):
        return ssh(debian, f"root@{address}", script, on_host(up, show()["host"]))

    source = write(tmp_path / "source", debian / "root.raw", debian / "data.raw")
    for host in ("h1", "h2", "h3"):
        script = "ip link add vmbr0 up type bridge && ip address add 192.0.2.1/24 dev vmbr0"
        subprocess.run([*on_host(up, host), "sh", "-c", script], check=True, env=environment(), timeout=60)
    up.plasma.ok("vm", "import", source, "--as", "db", "--network", "bridge:vmbr0", "--start")
    identity = "cat /srv/note /sys/class/dmi/id/product_uuid /sys/class/net/en*/address"
    expected = ["from the old hypervisor", UUID, mac]
    assert in_guest(identity).splitlines() == expected
    up.plasma.ok("vm", "migrate", "db", "--within", "10m")
    wait_until(lambda: show()["protected"], "the VM is protected", timeout=BOOT_S)
    in_guest("echo written | tee /etc/new /srv/new && sync")

    up.cut_power(dead := show()["host"])
    wait_until(lambda: (vm := show())["host"] != dead and vm["state"] == "running", "the failover", timeout=BOOT_S)
    assert in_guest(f"{identity} /etc/new /srv/new").splitlines() == [*expected, "written", "written"]


@pytest.mark.parametrize("static", [True, False], ids=["static", "dhcp"])
def test_cloud_init_configures_a_guest_its_clone_and_its_restored_copy(up, debian, tmp_path, static):
    def in_guest(vm, script, user="root"):
        (port,) = free_ports(1)
        forward = start_process(*plasma.args, "vm", "forward", vm, f"{port}:22", log_path=tmp_path / "forward.log")
        try:
            return ssh(debian, f"ssh://{user}@127.0.0.1:{port}", script)
        finally:
            forward.kill()

    plasma, instance = up.plasma, "cat /var/lib/cloud/data/instance-id /etc/ssh/ssh_host_ed25519_key.pub && sync"
    plasma.ok("network", "create", "lan", "--subnet", "192.0.2.0/24", "--backend", "socket")
    plasma.ok("image", "import", debian / "root.raw", "--as", "debian")
    options = ["--guest-user", "ann", "--guest-password-file", "-", "--ssh-key", debian / "key.pub", "--network", "lan"]
    options += ["--ip", "192.0.2.50/24", "--gateway", "192.0.2.254", "--dns", "192.0.2.53"] if static else []
    plasma.ok("vm", "create", "debian", "101", "--memory", "512MiB", "--within", "10m", *options, input="0123\n")
    assert in_guest("101", "hostname", "ann") == "101\n"
    assert bcrypt.checkpw(b"0123", in_guest("101", "getent shadow ann").split(":")[1].encode())
    network = "ip -4 address; ip route; cat /run/systemd/network/*.network"
    original = in_guest("101", network)
    leases = in_guest("101", "find /run/systemd/netif/leases -type f")
    assert bool(leases) != static, original
    for line in ("inet 192.0.2.50/24", "default via 192.0.2.254", "DNS=192.0.2.53") if static else ():
        assert line in original
    first_instance = in_guest("101", instance)
    plasma.ok("vm", "stop", "101", "--force")

    plasma.ok("vm", "clone", "101", "clone", "--stopped")
    plasma.ok("backup", "run", "--unencrypted", tmp_path / "backups", "--vms", "101")
    plasma.ok("backup", "restore-vm", tmp_path / "backups", "101", "--as", "restored")
    for copy in ("clone", "restored"):
        plasma.ok("vm", "start", copy, "--within", "10m")
        configuration = in_guest(copy, network)
        assert "ClientIdentifier=mac" in configuration
        assert f"inet {plasma.json('vm', 'show', '101')['address']}/" not in configuration
        assert (in_guest(copy, instance) == first_instance) == (copy == "restored")
        plasma.ok("vm", "stop", copy, "--force")

"""The installation guide's Debian guest, from its import to SSH logins to its clone and its restored copy.

Its cloud-init knows only NoCloud, and its machine is a network namespace with no route out.
Set PLASMA_TEST_CLOUD_IMAGE to a file name to keep the image between runs.
"""

import os
import shlex
import subprocess
from pathlib import Path

import bcrypt
import pytest

from plasmacloud.sandbox.cloud.plan import roles
from support.cloud import Cloud
from support.wait import wait_until

pytestmark = [pytest.mark.release("third-party"), pytest.mark.timeout(3600)]
BOOT_S = 900
GUIDE = Path(__file__).parents[3] / "docs/start/install.md"
SSH = "ssh -nF/dev/null -oStrictHostKeyChecking=no -oUserKnownHostsFile=/dev/null -oBatchMode=yes -oIdentitiesOnly=yes"
HOST_KEY = "cat /etc/ssh/ssh_host_ed25519_key.pub"
APPLIED = "the guest has applied the change"


@pytest.fixture
def image(tmp_path):
    file = Path(os.environ.get("PLASMA_TEST_CLOUD_IMAGE") or tmp_path / "debian.qcow2")
    if not file.exists():
        if os.geteuid() != 0:
            pytest.skip("building the Debian guest needs root")
        script = Path(__file__).with_name("build_cloud_image.sh")
        subprocess.run([script, file], env=os.environ | {"LEAN": "1"}, check=True, timeout=1800)
    return file


@pytest.fixture
def cloud(image, tmp_path):
    with Cloud(tmp_path, {"n1": roles("store", "host", pool={"replicas": 1})}, namespaces=True, tls=False) as cloud:
        cloud.shell("n1", "ip route delete default").check_returncode()
        assert cloud.shell("n1", "ip route show default; ip -6 route show default").stdout == ""
        dhcp = "interface vmbr0\nstart 192.0.2.100\nend 192.0.2.199\noption subnet 255.255.255.0\n"
        (tmp_path / "dhcp").write_text(f"{dhcp}lease_file {tmp_path}/leases\n")
        bridge = "ip link add vmbr0 up type bridge && ip address add 192.0.2.1/24 dev vmbr0"
        cloud.shell("n1", f"{bridge} && busybox udhcpd {tmp_path}/dhcp").check_returncode()
        cloud.start()
        yield cloud


def test_ssh_works_after_each_change_and_only_a_clone_gets_new_host_keys(cloud, image, tmp_path):
    plasma, patiently = cloud.on("n1"), ("--within", "10m")

    def address_of(vm):
        return wait_until(lambda: plasma.json("vm", "show", vm)["guest_addresses"], "an address", timeout=BOOT_S)[0]

    def attempt(address, key, script="true"):
        return cloud.shell(
            "n1", f"{SSH} -oConnectTimeout=20 -i {tmp_path / key} debian@{address} {shlex.quote(script)}"
        )

    def ssh(address, key, script):
        def succeeded():
            return (done := attempt(address, key, script)).returncode == 0 and done

        return wait_until(succeeded, f"{key} runs {script}", timeout=BOOT_S).stdout

    for name in ("ann", "bob", "cem"):
        subprocess.run(["ssh-keygen", "-qted25519", "-N", "", "-C", name, "-f", tmp_path / name], check=True)
    guide = GUIDE.read_text().replace("\\\n", "").splitlines()
    subprocess.run(next(line for line in guide if line.endswith("> agent.yaml")), shell=True, cwd=tmp_path, check=True)
    files = {"debian-13-genericcloud-amd64.qcow2": image, "~/.ssh/id_ed25519.pub": tmp_path / "ann.pub"}
    files |= {"agent.yaml": tmp_path / "agent.yaml"}
    for start in ("plasma image import ", "plasma vm create debian "):
        words = shlex.split(next(line for line in guide if line.startswith(start)))
        plasma.ok(*(files.get(word, word) for word in words[1:]))
    address = address_of("db1")
    assert ssh(address, "ann", "test -e /run/cloud-init/result.json && hostname") == "db1\n"
    host_key = ssh(address, "ann", HOST_KEY)

    assert APPLIED in plasma.ok("vm", "key", "add", "db1", tmp_path / "bob.pub", *patiently)
    assert attempt(address, "bob", HOST_KEY).stdout == host_key
    assert APPLIED in plasma.ok("vm", "password", "set", "db1", *patiently, input="it's $ecret\n")
    assert bcrypt.checkpw(b"it's $ecret", ssh(address, "bob", "sudo getent shadow debian").split(":")[1].encode())
    assert APPLIED in plasma.ok("vm", "key", "remove", "db1", "ann", *patiently)
    assert "Permission denied" in attempt(address, "ann").stderr
    assert [key["comment"] for key in plasma.json("vm", "key", "list", "db1")["ssh_keys"]] == ["bob"]

    plasma.ok("vm", "nic", "disconnect", "db1", "nic0")
    assert attempt(address, "bob").returncode != 0
    plasma.ok("vm", "nic", "connect", "db1", "nic0")
    ssh(address, "bob", "touch /dev/shm/before-reset && sync")
    plasma.ok("vm", "reset", "db1")
    assert ssh(address, "bob", f"test ! -e /dev/shm/before-reset && {HOST_KEY}") == host_key
    assert "Permission denied" in attempt(address, "ann").stderr, "the seed disk of this start still has the key"

    # From here on, only the boot hook can change the keys.
    ssh(
        address,
        "bob",
        r"sudo mkdir -p /etc/qemu; printf '[general]\nblock-rpcs=guest-exec\n' | sudo tee /etc/qemu/qemu-ga.conf; sync",
    )
    plasma.ok("vm", "stop", "db1", "--force")
    assert "next start" in plasma.ok("vm", "key", "add", "db1", tmp_path / "cem.pub")
    plasma.ok("vm", "key", "remove", "db1", tmp_path / "bob.pub")
    plasma.ok("vm", "clone", "db1", "clone", "--stopped")
    plasma.ok("backup", "run", "--unencrypted", tmp_path / "backups", "--vms", "db1")
    plasma.ok("backup", "restore-vm", tmp_path / "backups", "db1", "--as", "restored")
    for copy in ("restored", "clone"):
        plasma.ok("vm", "start", copy, *patiently)
        address = address_of(copy)
        assert (ssh(address, "cem", HOST_KEY) == host_key) == (copy == "restored")
        assert "Permission denied" in attempt(address, "bob").stderr
        assert plasma.json("vm", "show", copy)["image"] == "debian"
        plasma.ok("vm", "stop", copy, "--force")

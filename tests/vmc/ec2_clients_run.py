"""Runs OpenTofu, Ansible or Packer against a real cluster, for `./dev release-check`. It needs root.

The client is downloaded on first use: OpenTofu and its AWS provider (1.3 GB) with micromamba, Ansible with pip, and
Packer from Debian 12, whose version still includes the Amazon builder. The OpenTofu example gets a Debian guest, which
is built unless PLASMA_TEST_CLOUD_IMAGE names one.
The cluster and the client then run in a new network namespace that has only a loopback interface, so that a wrong
endpoint cannot reach AWS.
"""

import argparse
import fcntl
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))  # This script runs without pytest, but needs `support`.

from ec2_cluster import PROJECT, Ec2Cluster

from plasmacloud.vmc.model.records import VMS
from support.wait import wait_until

ROOT = Path(__file__).resolve().parents[2]
OPENTOFU, PROVIDER, ANSIBLE = "1.11.5", "6.46.0", "12.3.0"
PUBLIC_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f example"
SMALL = "c1m64mb"
_RULE = """
resource "aws_security_group" "admin" {{
  name = "admin"
}}

resource "aws_vpc_security_group_ingress_rule" "ssh" {{
  security_group_id = aws_security_group.admin.id
  ip_protocol       = "tcp"
  from_port         = 22
  to_port           = 22
  cidr_ipv4         = "{cidr}"
}}
"""
_PROGRAMS = {"opentofu": "tofu", "ansible": "ansible-playbook", "packer": "packer"}
_FILES = Path(__file__).with_name("ec2_clients")
_SSH = "ssh -nF/dev/null -oStrictHostKeyChecking=no -oUserKnownHostsFile=/dev/null -oBatchMode=yes -oConnectTimeout=20"
_STEP_S = 600.0
_DOWNLOAD_S = 800.0


def install(client: str, directory: Path) -> None:
    """Download a client unless the directory has it."""
    if (directory / "bin" / _PROGRAMS[client]).exists():
        return
    directory.mkdir(parents=True, exist_ok=True)
    if client == "ansible":
        pip = [str(directory / "bin/pip"), "install", "--quiet", f"ansible=={ANSIBLE}", "boto3"]
        commands = [[sys.executable, "-m", "venv", "--clear", str(directory)], pip]
    elif client == "packer":
        script = 'cd "$0" && apt-get download packer && dpkg -x packer_*.deb . && ln -s usr/bin bin'
        commands = [["sh", "-c", script, str(directory)]]
    elif shutil.which("micromamba") is None:
        sys.exit("install micromamba, which downloads OpenTofu and its AWS provider")
    else:
        packages = [f"opentofu={OPENTOFU}", f"terraform-provider-aws={PROVIDER}"]
        commands = [["micromamba", "create", "--yes", "--prefix", str(directory), "-c", "conda-forge", *packages]]
    for command in commands:
        subprocess.run(command, check=True, timeout=_DOWNLOAD_S)


def check_isolation() -> None:
    """Exit unless this network namespace has no way out, and bring its loopback interface up."""
    if (names := [name for _, name in socket.if_nameindex()]) and names != ["lo"]:
        up = subprocess.run(["ip", "-o", "link", "show", "up"], capture_output=True, text=True, check=True).stdout
        if re.search(r"(?m)^\d+: (?!lo:)", up):  # Tunnel modules add interfaces to every namespace, but they are down.
            sys.exit(f"refusing to run a cloud client in a network namespace with the interfaces {', '.join(names)}")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


class Client:
    """Runs a client's commands with the cluster's keys, and without any settings of the user."""

    def __init__(self, cluster: Ec2Cluster, programs: Path, directory: Path) -> None:
        self.cluster, self.programs, self.directory = cluster, programs, directory
        self.env = {
            "PATH": f"{programs / 'bin'}:/usr/bin:/bin",
            "HOME": str(directory),
            "LC_ALL": "C.UTF-8",
            "AWS_ACCESS_KEY_ID": cluster.keys["access_key_id"],
            "AWS_SECRET_ACCESS_KEY": cluster.keys["secret_access_key"],
            "AWS_EC2_METADATA_DISABLED": "true",
        }

    def run(self, step: str, command: Sequence[str], status: int = 0) -> str:
        """Return the output of a step, or exit if it has another exit status."""
        began_s, log = time.monotonic(), self.directory / f"{step.replace(' ', '-')}.log"
        with log.open("w") as file:
            done = subprocess.run(command, cwd=self.directory, env=self.env, stdout=file, stderr=file, timeout=_STEP_S)
        if done.returncode != status:
            sys.exit(f"{log.read_text()}\n{step}: exit status {done.returncode}")
        print(f"{step}: ok ({time.monotonic() - began_s:.0f} s)", flush=True)
        return log.read_text()

    def tofu(self, step: str, verb: str, *flags: str, status: int = 0) -> str:
        mode = "-detailed-exitcode" if verb == "plan" else "-auto-approve"
        return self.run(step, ["tofu", verb, mode, "-input=false", "-no-color", *flags], status)

    def apply(self, step: str, *flags: str) -> str:
        """Apply the configuration, and check that the next plan is empty."""
        output = self.tofu(step, "apply", *flags)
        self.tofu(f"empty plan after the {step}", "plan")
        return output

    def set_up_tofu(self, configuration: Path, **variables: str) -> None:
        shutil.copy(configuration, self.directory / "main.tf")
        name = "registry.terraform.io/hashicorp/aws"
        (plugin,) = (self.programs / "plugins" / name / PROVIDER).iterdir()
        overrides = f'provider_installation {{\n  dev_overrides {{\n "{name}" = "{plugin}"\n}}\n}}\n'
        (self.directory / ".tofurc").write_text(overrides)
        (self.directory / "terraform.tfvars.json").write_text(
            json.dumps({"endpoint": self.cluster.endpoint} | variables)
        )

    def vms(self) -> dict[str, dict[str, object]]:
        listed = json.loads(self.cluster.plasma("vm", "list", "--project", PROJECT, "-o", "json"))
        return {vm["name"].partition("@")[0]: vm for vm in listed}

    def check_nothing_is_left(self) -> None:
        self.cluster.wait("no VM is left", lambda: not self.vms())
        topology = self.cluster.plasma("kv", "get", "/plasmacloud/vnet/v1/topology", check=False)
        has_only_bridges = topology.startswith("no key")
        assert has_only_bridges or ("{" in topology and f"@{PROJECT}" not in topology), topology


def lose_and_restore(client: Client, name: str) -> None:
    """Restore a VM that was deleted so long ago that the EC2 API has dropped its records."""
    plasma, vm, place = client.cluster.plasma, f"{name}@{PROJECT}", str(client.directory.parent / "backups")
    plasma("backup", "run", "--unencrypted", place, "--vms", vm)
    plasma("vm", "delete", vm, "--force", "--purge")
    client.cluster.wait("only the kept volume is left", lambda: len(left := client.vms()) == 1 and name not in left)
    (holder,) = client.vms()
    plasma("vm", "delete", f"{holder}@{PROJECT}", "--purge")
    for kind in ("i-", "vol-"):
        plasma("kv", "del", f"/plasmacloud/ec2/v1/{PROJECT}/{kind}", "--prefix")
    print(plasma("backup", "restore-vm", place, vm, "--start").strip(), flush=True)


def opentofu(client: Client) -> None:
    client.set_up_tofu(_FILES / "resources.tf", image="ticker", public_key=PUBLIC_KEY, instance_type=SMALL)
    (client.directory / "rule.tf").write_text(_RULE.format(cidr="0.0.0.0/0"))
    output = client.tofu("oversized instance", "apply", "-var=instance_type=c999m1", status=1)
    assert "no host is large enough" in output, output
    client.tofu("creation", "apply")
    (client.directory / "rule.tf").write_text(_RULE.format(cidr="10.0.0.0/8"))
    output = client.tofu("rule change", "apply")
    assert "0 added, 1 changed, 0 destroyed" in output, output
    client.apply("replacement", "-replace=aws_instance.web")
    client.cluster.wait("only the replacement is left", lambda: list(client.vms()) == ["web"])
    lose_and_restore(client, "web")
    client.tofu("empty plan after the restore", "plan")
    client.tofu("destroy", "destroy")
    client.check_nothing_is_left()


def opentofu_example(client: Client) -> None:
    """Take the example through an edit of its user data, a new image and a failover, with real cloud-init."""
    cluster, key, main = client.cluster, client.directory / "key", client.directory / "main.tf"
    addresses = {"db1": "192.0.2.21", "db2": "192.0.2.22"}

    def in_guest(name: str, script: str) -> str:
        def answer() -> str | None:
            ready = "test -e /run/cloud-init/result.json && mountpoint -q /srv/data"
            command = [*_SSH.split(), "-i", str(key), f"debian@{addresses[name]}", f"{ready} && {script}"]
            done = subprocess.run(command, capture_output=True, text=True, timeout=_STEP_S)
            return time.sleep(2) if done.returncode else done.stdout

        return wait_until(answer, f"{name} runs {script}", timeout=_STEP_S)

    def check_guests(step: str) -> list[str]:
        """Check the names and the data, and that the script has run once on each root disk. Return the host keys."""
        script = "hostname && cat /srv/data/rows && grep -c /srv/data /etc/fstab && cat /etc/ssh/*_ed25519_key.pub"
        seen = {name: in_guest(name, script).splitlines() for name in addresses}
        assert all(lines[:3] == [name, f"rows of {name}", "1"] for name, lines in seen.items()), seen
        cluster.wait("only the servers exist", lambda: client.vms().keys() == addresses.keys())
        assert len({vm["host"] for vm in client.vms().values()}) == len(addresses)
        print(f"names and data after the {step}: ok", flush=True)
        return [lines[3] for lines in seen.values()]

    subprocess.run(["ssh-keygen", "-qted25519", "-N", "", "-f", key], check=True)
    cluster.plasma("quota", "set", PROJECT, "--allow-network", "bridge:vmbr0", "--max-priority", "10")
    for image in ("debian", "debian-new"):
        cluster.plasma("image", "import", os.environ["PLASMA_TEST_CLOUD_IMAGE"], "--as", image)
        cluster.plasma("image", "set", image, "--shared")
    variables = {"public_key": key.with_suffix(".pub").read_text().strip(), "instance_type": "c1m512mb"}
    client.set_up_tofu(ROOT / "examples/opentofu/main.tf", image="debian", **variables)
    client.apply("creation")
    for name in addresses:
        spec = json.loads(cluster.plasma("kv", "get", f"{VMS}{name}@{PROJECT}", "--print-value-only"))
        assert (spec["replicas"], spec["priority"], spec["tags"]) == (3, 10, ["backup=daily"]), spec
        in_guest(name, f"echo rows of {name} | sudo tee /srv/data/rows")  # Only a shutdown syncs it at once.
    host_keys = check_guests("creation")

    main.write_text(main.read_text().replace("#!/bin/sh -e\n", "#!/bin/sh -e\n    # An edit.\n"))
    assert "0 added, 2 changed, 0 destroyed" in client.apply("edit")
    assert check_guests("edit") == host_keys
    client.set_up_tofu(shutil.copy(main, key.with_name("edited")), image="debian-new", **variables)
    assert "4 added, 0 changed, 4 destroyed" in client.apply("new image")
    assert not {*host_keys} & {*(host_keys := check_guests("new image"))}

    for name in addresses:
        in_guest(name, "sync && echo done")
    cluster.wait("both are protected", lambda: all(vm["protected"] for vm in client.vms().values()))
    host = client.vms()["db1"]["host"]
    for process in (host, f"{host}-pool"):
        cluster.kill(str(process))
    cluster.wait("db1 runs elsewhere", lambda: (vm := client.vms()["db1"])["host"] != host and vm["state"] == "running")
    client.tofu("empty plan after the failover", "plan")
    assert check_guests("failover") == host_keys
    client.tofu("destroy", "destroy")
    client.check_nothing_is_left()


def packer(client: Client) -> None:
    client.cluster.plasma("network", "create", "lan", "--subnet", "10.40.0.0/24", "--project", PROJECT)
    client.cluster.plasma("network", "group", "create", "build", "--project", PROJECT)
    builder = {
        "type": "amazon-ebs",
        "custom_endpoint_ec2": client.cluster.endpoint,
        "region": "us-east-1",
        "source_ami": "ticker",
        "instance_type": SMALL,
        "communicator": "none",
        "security_group_filter": {"filters": {"group-name": "build"}},  # A temporary group would ask for port 0.
        "ami_name": "built",
        "ami_description": "Built by Packer",
        "tags": {"Role": "base"},
        **dict.fromkeys(("skip_region_validation", "skip_metadata_api_check", "skip_credential_validation"), True),
    }
    (client.directory / "image.json").write_text(json.dumps({"builders": [builder]}))
    client.env |= {"CHECKPOINT_DISABLE": "1", "AWS_POLL_DELAY_SECONDS": "2"}
    client.run("build", ["packer", "build", "-color=false", "image.json"])
    assert "built" in client.cluster.plasma("image", "list", "--project", PROJECT)
    client.cluster.wait("no VM is left", lambda: not client.vms())


def ansible(client: Client) -> None:
    (key := client.directory / "key.pub").write_text(PUBLIC_KEY)
    variables = {
        "endpoint": client.cluster.endpoint,
        "image": "ticker",
        "public_key_file": str(key),
        "instance_type": SMALL,
    }
    command = ["ansible-playbook", str(ROOT / "examples/ansible/playbook.yml"), "-e", json.dumps(variables)]
    for step, more, changes in (("first run", (), 3), ("second run", (), 0), ("removal", ("-e", "state=absent"), 3)):
        output = client.run(step, [*command, *more])
        assert re.search(rf"ok=\d+ +changed={changes} ", output), output
        if not more:
            assert client.vms()["app"]["state"] == "running"
    client.cluster.wait("no VM is left", lambda: not client.vms())
    # The instance named no security group. As on AWS, the default group outlives it.
    client.cluster.plasma("network", "group", "delete", "default", "--yes", "--no-wait", "--project", PROJECT)
    client.check_nothing_is_left()


def ansible_modules(client: Client) -> None:
    plasma = client.cluster.plasma
    variables = {"endpoint": client.cluster.endpoint, "image": "ticker", "instance_type": SMALL}
    plasma("quota", "set", PROJECT, "--allow-addresses", "198.51.100.0/24")
    topology = '[network.lan]\nsubnet = "10.40.0.0/24"\n[router.gw]\nnetworks = ["lan"]\naddress = "198.51.100.2/24"\n'
    (file := client.directory / "network.toml").write_text(topology)
    plasma("network", "apply", str(file), "--yes", "--project", PROJECT, check=False)  # A slow host is no failure.
    client.run("other modules", ["ansible-playbook", str(_FILES / "modules.yml"), "-e", json.dumps(variables)])
    client.cluster.wait("no VM is left", lambda: not client.vms())


_RUNS = {
    "opentofu": opentofu,
    "opentofu-example": opentofu_example,
    "ansible": ansible,
    "ansible-modules": ansible_modules,
    "packer": packer,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("client", choices=_RUNS)
    parser.add_argument("--out", type=Path, required=True, help="a new directory for data and logs")
    parser.add_argument(
        "--programs", type=Path, help="where the client is, or is downloaded to (default: build/CLIENT)"
    )
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    program, is_example = given.client.partition("-")[0], given.client == "opentofu-example"
    programs = (given.programs or ROOT / "build" / program).absolute()
    if not given.in_namespace:
        programs.parent.mkdir(parents=True, exist_ok=True)
        with programs.with_name(f"{programs.name}.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # Two steps of the release check may need one client at the same time.
            install(program, programs)
        image = os.environ.setdefault("PLASMA_TEST_CLOUD_IMAGE", str(programs / "debian.qcow2"))
        if is_example and not Path(image).exists():
            script = ROOT / "tests/vmc/importing/build_cloud_image.sh"
            subprocess.run([script, image], env=os.environ | {"LEAN": "1"}, check=True, timeout=3 * _STEP_S)
        os.execvp("unshare", ["unshare", "--net", sys.executable, *sys.argv, "--in-namespace"])
    check_isolation()
    for link in ("link add vmbr0 up type bridge", "address add 192.0.2.1/24 dev vmbr0", "link add up0 up type veth"):
        subprocess.run(["ip", *link.split()], check=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    (directory := given.out.absolute() / "client").mkdir(parents=True)
    with Ec2Cluster(directory.parent, 3 if is_example else 1, replicated=is_example, ovn=not is_example) as cluster:
        _RUNS[given.client](Client(cluster, programs, directory))


if __name__ == "__main__":
    main()

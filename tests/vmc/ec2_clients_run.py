"""Runs the OpenTofu example or the Ansible playbook, unmodified, against a real cluster. `./dev soak` calls this.

The client is downloaded on first use: OpenTofu and its AWS provider (1.3 GB) with micromamba, and Ansible with pip.
The cluster and the client then run in a new network namespace that has only a loopback interface, so that a wrong
endpoint cannot reach AWS.
"""

import argparse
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
_STEP_S = 600.0
_DOWNLOAD_S = 800.0


def install(client: str, directory: Path) -> None:
    """Download a client unless the directory has it."""
    if (directory / "bin" / ("tofu" if client == "opentofu" else "ansible-playbook")).exists():
        return
    if client == "ansible":
        pip = [str(directory / "bin/pip"), "install", "--quiet", f"ansible=={ANSIBLE}", "boto3"]
        commands = [[sys.executable, "-m", "venv", "--clear", str(directory)], pip]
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

    def run(self, step: str, command: Sequence[str]) -> str:
        """Return the output of a step, or exit if it fails."""
        began_s, log = time.monotonic(), self.directory / f"{step.replace(' ', '-')}.log"
        with log.open("w") as file:
            done = subprocess.run(command, cwd=self.directory, env=self.env, stdout=file, stderr=file, timeout=_STEP_S)
        if done.returncode:
            sys.exit(f"{log.read_text()}\n{step}: exit status {done.returncode}")
        print(f"{step}: ok ({time.monotonic() - began_s:.0f} s)", flush=True)
        return log.read_text()

    def vms(self) -> dict[str, dict[str, object]]:
        listed = json.loads(self.cluster.plasma("vm", "list", "--project", PROJECT, "-o", "json"))
        return {vm["name"].partition("@")[0]: vm for vm in listed}

    def check_nothing_is_left(self) -> None:
        self.cluster.wait("no VM is left", lambda: not self.vms())
        topology = self.cluster.plasma("kv", "get", "/plasmacloud/vnet/v1/topology")
        assert f"@{PROJECT}" not in topology, topology


def lose_and_restore(client: Client, name: str) -> None:
    """Restore a VM that was deleted so long ago that the EC2 API has dropped its records."""
    plasma, vm, place = client.cluster.plasma, f"{name}@{PROJECT}", str(client.directory.parent / "backups")
    plasma("backup", "run", place, "--vms", vm)
    plasma("vm", "delete", vm, "--force")
    for kind in ("i-", "vol-"):
        plasma("kv", "del", f"/plasmacloud/ec2/v1/{PROJECT}/{kind}", "--prefix")
    print(plasma("backup", "restore-vm", place, vm, "--start").strip(), flush=True)


def opentofu(client: Client) -> None:
    shutil.copy(ROOT / "examples/opentofu/main.tf", client.directory)
    name = "registry.terraform.io/hashicorp/aws"
    (plugin,) = (client.programs / "plugins" / name / PROVIDER).iterdir()
    (client.directory / ".tofurc").write_text(
        f'provider_installation {{\n  dev_overrides {{\n "{name}" = "{plugin}"\n}}\n}}\n'
    )
    variables = {
        "endpoint": client.cluster.endpoint,
        "image": "ticker",
        "public_key": PUBLIC_KEY,
        "instance_type": SMALL,
    }
    (client.directory / "terraform.tfvars.json").write_text(json.dumps(variables))
    flags = ("-input=false", "-no-color")

    (client.directory / "rule.tf").write_text(_RULE.format(cidr="0.0.0.0/0"))
    client.run("apply", ["tofu", "apply", "-auto-approve", *flags])
    (client.directory / "rule.tf").write_text(_RULE.format(cidr="10.0.0.0/8"))
    output = client.run("rule change", ["tofu", "apply", "-auto-approve", *flags])
    assert "0 added, 1 changed, 0 destroyed" in output, output
    lose_and_restore(client, "web")
    client.run("empty plan after the restore", ["tofu", "plan", "-detailed-exitcode", *flags])
    host = client.vms()["web"]["host"]
    client.cluster.kill(str(host))
    client.cluster.wait(
        "the VM runs elsewhere", lambda: (vm := client.vms()["web"])["host"] != host and vm["state"] == "running"
    )
    print(f"host failure: the VM has moved from {host} to {client.vms()['web']['host']}", flush=True)
    client.run("empty plan after the failure", ["tofu", "plan", "-detailed-exitcode", *flags])
    client.run("destroy", ["tofu", "destroy", "-auto-approve", *flags])
    client.check_nothing_is_left()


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
    client.check_nothing_is_left()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("client", choices=("opentofu", "ansible"))
    parser.add_argument("--out", type=Path, required=True, help="a new directory for data and logs")
    parser.add_argument(
        "--programs", type=Path, help="where the client is, or is downloaded to (default: build/CLIENT)"
    )
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    programs = (given.programs or ROOT / "build" / given.client).absolute()
    if not given.in_namespace:
        install(given.client, programs)
        user = [] if os.geteuid() == 0 else ["--map-root-user"]
        os.execvp("unshare", ["unshare", "--net", *user, sys.executable, *sys.argv, "--in-namespace"])
    check_isolation()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    (directory := given.out.absolute() / "client").mkdir(parents=True)
    with Ec2Cluster(directory.parent, hosts=2 if given.client == "opentofu" else 1) as cluster:
        (opentofu if given.client == "opentofu" else ansible)(Client(cluster, programs, directory))


if __name__ == "__main__":
    main()

"""What a server chooses by itself: the spec and the QEMU devices of the VMs that a script creates without settings.

`record_behaviour.py` runs the script with each release on the cluster that this release has stored. The same script
must give the same VMs once that cluster is upgraded.
"""

import itertools
import json
from pathlib import Path

import psutil
from user_machine import wait_for

from .common import WITHIN, call, same, without

RECORDS = Path(__file__).resolve().parents[1] / "behaviours"
IDLE_GUEST = (b"\xf4\xeb\xfd".ljust(510, b"\0") + b"\x55\xaa").ljust(1 << 20, b"\0")
SEEN_BY_GUESTS = ("driver", "bus", "addr", "serial", "physical_block_size", "discard_granularity")


def qemu_hardware(uuid):
    """Return the machine and the devices, whose order decides the PCI addresses that are not given."""

    def device(text):
        pairs = (part.partition("=")[::2] for part in f"driver={text}".split(","))
        parts = json.loads(text) if text.startswith("{") else dict(pairs)
        return " ".join(f"{name}={parts[name]}" for name in SEEN_BY_GUESTS if name in parts)

    for process in psutil.process_iter(["cmdline"]):
        words = process.info["cmdline"] or [""]
        if "qemu-system" in words[0] and any(uuid[:8] in word for word in words) and "-machine" in words:
            options = list(itertools.pairwise(words))
            devices = [device(text) for flag, text in options if flag == "-device"]
            return {"devices": devices, **{flag: text for flag, text in options if flag in ("-machine", "-smp", "-m")}}
    return None


def run_script(cloud, api):
    """Import a new image, refresh the stored one, and describe a VM of each and a VM with user data."""
    image, user_data = cloud.file("idle.raw", IDLE_GUEST), cloud.file("user-data", "#cloud-config\n")
    # Without the flag, release 0.6.0 wrongly gave a refreshed image a cloud-init disk.
    stored, *kept = ("plain", "--no-cloud-init") if cloud.release == "0.6.0" else ("own",)
    cloud.run("image", "import", image, "--as", "fresh")
    cloud.run("image", "import", image, "--as", stored, "--replace", *kept)
    disks = [] if cloud.release == "0.2.0" else ["--disk", 0, "--disk", "1MiB,name=data", "--disk", "1MiB,name=logs"]
    seen = {}
    for name, source, *flags in (
        ("of-new-image", "fresh"),
        ("of-refreshed-image", stored),
        ("with-user-data", "fresh", "--cloud-init", user_data),
    ):
        cloud.run("vm", "launch", source, name, *disks, *flags, "--within", WITHIN)
        vm = call("GET", f"{api}/v1/vms/{name}")
        seen[name] = {
            "spec": without(vm["spec"], "cpu_model"),  # That depends on the processor of the host.
            "has_cloud_init": vm["has_cloud_init"],
            "qemu": wait_for(f"the QEMU of {name} runs", lambda vm=vm: qemu_hardware(vm["uuid"])),
        }
        cloud.run("vm", "stop", name, "--force")
    return seen


def check(cloud, api):
    same(json.loads((RECORDS / f"{cloud.release}.json").read_text()), run_script(cloud, api), ("new VMs",))

"""A VM of hardware version 5 that has grown while it ran, with a host device, a changed login and other settings.

A hardware version promises the same devices at the same addresses, so the check compares those of the guest's QEMU.
"""

import itertools
import json
import tomllib
from pathlib import Path

from core.keys import b64
from user_machine import wait_for

from . import pools, vms, volumes
from .common import WITHIN, call, pick, same

KEYS = {
    name: "ssh-ed25519 " + b64(b"\0\0\0\x0bssh-ed25519\0\0\0\x20" + name.encode().ljust(32, b"-")) + f" {name}"
    for name in ("ann", "bob")
}
SEEN_BY_GUESTS = ("driver", "bus", "addr", "serial", "physical_block_size", "discard_granularity")


def start(cloud):
    cloud.store()
    api, at = vms.start_vms(cloud, [cloud.data / "pool"]), vms.address()
    flags = ["--memory", "1GiB", "--cpus", 4, "--lease", "30s", "--device", "card=emulated:edu"]
    host = cloud.service("h1", "host", "run", "--name", "h1", "--data-dir", cloud.data / "h1", "--listen", at, *flags)
    wait_for(
        "the host is ready",
        lambda: pick(call("GET", f"{api}/v1/hosts/h1"), "state", "console") == {"state": "ready", "console": at},
        host,
    )
    return api


def qemu_options(uuid):
    for process in Path("/proc").glob("[0-9]*"):
        try:
            words = (process / "cmdline").read_bytes().decode(errors="replace").split("\0")
        except OSError:
            continue
        if "qemu-system" in words[0] and any(uuid[:8] in word for word in words):
            return list(itertools.pairwise(words))
    return []


def hardware(cloud):
    options = wait_for("the guest's QEMU runs", lambda: qemu_options(cloud.json("vm", "show", "db")["uuid"]))

    def device(text):
        parts = (
            json.loads(text)
            if text.startswith("{")
            else dict(part.partition("=")[::2] for part in f"driver={text}".split(","))
        )
        return " ".join(f"{name}={parts[name]}" for name in SEEN_BY_GUESTS if name in parts)

    devices = sorted(device(text) for flag, text in options if flag == "-device" and "-x86_64-cpu" not in text)
    return {"devices": devices, **{flag: text for flag, text in options if flag in ("-smp", "-m")}}


def look(cloud, api):
    return {
        "vms": [pick(vm, "name", "uuid", "spec", "has_cloud_init") for vm in call("GET", f"{api}/v1/vms")],
        "vm export": tomllib.loads(cloud.run("vm", "export")),
        "login": pick(call("GET", f"{api}/v1/vms/db/login"), "user", "ssh_keys", "has_password"),
        "quota": cloud.json("quota", "show", "default")["limits"],
    }


def make(cloud):
    api = start(cloud)
    pools.wait_for_level(cloud)
    cloud.run("quota", "set", "default", "--host-device", "card=1")
    flags = [
        "--disk",
        0,
        "--disk",
        "1MiB,name=data",
        "--disk",
        "1MiB,name=logs,bus=scsi",
        "--network",
        "front",
        "--network",
        "back",
        "--watchdog",
    ]
    flags += [
        "--memory",
        "128MiB",
        "--max-cpus",
        4,
        "--max-memory",
        "512MiB",
        "--host-devices",
        "card",
        "--ssh-key",
        KEYS["ann"],
    ]
    vms.create(cloud, "ticker", "db", *flags, "--no-freeze", "--freeze-timeout", "5s", "--no-balance")
    vms.boot(cloud, "db", 1)
    same([], cloud.json("vm", "set", "db", "--cpus", 2, "--memory", "256MiB")["needs_restart"], ("the growth",))
    cloud.run("vm", "nic", "disconnect", "db", "nic1")
    cloud.run("vm", "key", "add", "db", KEYS["bob"])
    cloud.run("vm", "key", "remove", "db", "ann")
    cloud.run("vm", "restart", "db", "--within", WITHIN)
    vms.boot(cloud, "db", 2)
    devices = hardware(cloud)
    cloud.run("vm", "stop", "db")
    image = cloud.file("own.raw", (root := volumes.read(cloud, "db"))[:512].ljust(1 << 20, b"\0"))
    cloud.run("image", "import", image, "--as", "cloud")
    cloud.run("image", "import", image, "--as", "plain", "--no-cloud-init")
    expected = {"seen": look(cloud, api), "hardware": devices, "root": vms.describe_disk(root)}
    cloud.shut_down()
    vms.remove_logs(cloud)
    return expected


def check(cloud, expected):
    api = start(cloud)
    same(expected["seen"], look(cloud, api))
    cloud.run("vm", "start", "db", "--within", WITHIN)
    vms.goes_on(cloud, "db", expected["root"])
    found = hardware(cloud)
    for kind, devices in (
        ("missing", {*expected["hardware"]["devices"]} - {*found["devices"]}),
        ("new", {*found["devices"]} - {*expected["hardware"]["devices"]}),
    ):
        same([], sorted(devices), (f"the guest's {kind} devices",))
    same(expected["hardware"], found, ("the guest's hardware",))
    same([], cloud.json("vm", "set", "db", "--cpus", 3, "--memory", "384MiB")["needs_restart"], ("further growth",))
    for image, has_cloud_init in (("cloud", True), ("plain", False)):
        vms.create(cloud, image, image, "--stopped")
        same(has_cloud_init, call("GET", f"{api}/v1/vms/{image}")["has_cloud_init"], (image, "has_cloud_init"))
    cloud.shut_down()
    return "the grown VM starts with the same devices and grows further; logins, device quotas and the images' defaults"

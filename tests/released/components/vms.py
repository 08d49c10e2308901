"""A cloud that was shut down: its store with VMs and networks, two servers of a pool, an imported image, a host."""

import re
import struct
import tomllib

from user_machine import wait_for

from .common import UNENCRYPTED, WITHIN, address, call, lines, pick, same, sha

SEED = {
    "user-data": "#cloud-config\nusers:\n  - name: zoë\n",
    "meta-data": "instance-id: i-1\nlocal-hostname: db1\n",
    "network-config": "version: 2\n",
}
NETWORKS = """
[network.lan]
subnet = "10.7.0.0/24"
backend = "socket"

[network.office]
subnet = "10.8.0.0/24"
backend = "ovn"
dns = ["192.0.2.53"]
mtu = 1400

[router.gw]
networks = ["office"]
address = "192.0.2.10/24"
via = "192.0.2.1"
uplink = "outside"

[group.web]
members = ["web1"]
allow = ["tcp/443", "tcp/22 from 198.51.100.0/24", "icmp from office"]
allow-out = ["any"]

[floating.www]
address = "192.0.2.20"
to = "web1"

[balancer.shop]
address = "192.0.2.30"
port = 443
member-port = 8443
protocol = "tcp"
members = ["web1"]

[port.box]
network = "office"
host = "h1"
address = "10.8.0.77"
"""


def start_vms(cloud, pools, host=None):
    """The servers of a pool, perhaps a host, and the API, whose URL is returned."""
    listening = {address(): folder for folder in pools}
    for at, folder in listening.items():
        cloud.service(folder.name, "pool", "serve", "--data-dir", folder, "--listen", at)
    api = cloud.api("api", "vm", "serve")

    def serving():
        return listening.keys() <= {
            each["address"] for p in cloud.json("pool", "list")["pools"] for each in p["servers"]
        }

    wait_for("the pool serves", serving)
    if host:
        start_host(cloud, api, host)
    return api


def start_host(cloud, api, folder):
    at, size = address(), ["--memory", "1GiB", "--cpus", 4, "--lease", "30s"]
    host = cloud.service("h1", "host", "run", "--name", "h1", "--data-dir", folder, "--listen", at, *size)
    ready = {"state": "ready", "console": at}
    wait_for("the host is ready", lambda: pick(call("GET", f"{api}/v1/hosts/h1"), *ready) == ready, host)


def create(cloud, *words):
    cloud.run("vm", "create", *words, "--within", WITHIN)


def boot(cloud, name, number):
    """The first tick of this start of a ticker, as it says on its console."""

    def said():
        return re.search(rf"(?i)boot {number:08X}\s+T([0-9A-F]{{8}})", cloud.run("vm", "console", name, "--log"))

    return int(wait_for(f"{name} ticks in its start number {number}", said)[1], 16)


def describe_disk(raw):
    ticks, starts = struct.unpack_from("<II", raw, 0x204)
    return {"sha256": sha(raw), "size": len(raw), "ticks": ticks, "starts": starts}


def goes_on(cloud, name, disk):
    """The guest counts on from where it was."""
    same(disk["ticks"] + 1, boot(cloud, name, disk["starts"] + 1), (name, "first tick"))


def disk_of_backup(cloud, place, name, *flags):
    fetched, raw = cloud.folder / "fetched.qcow2", cloud.folder / "fetched.raw"
    fetched.unlink(missing_ok=True)
    cloud.run("backup", "fetch", place, "--of", f"vms/{name}", "--to", fetched, *flags)
    cloud.qemu_img("convert", "-O", "raw", fetched, raw)
    return describe_disk(raw.read_bytes())


def wait_for_copies(cloud, count):
    def in_sync():
        disks = [disk for pool in cloud.json("pool", "list")["pools"] for disk in pool["disks"].values()]
        return len(disks) == count and all(disk["in_sync"] for disk in disks)

    wait_for(f"{count} disks have two copies", in_sync)


def remove_logs(cloud):
    for log in cloud.data.rglob("*.log"):
        if "console" not in log.name:
            log.unlink()


def look(cloud, api):
    return {
        "vms": [
            {**pick(vm, "name", "uuid", "spec", "has_cloud_init"), "address": vm["status"]["address"]}
            for vm in call("GET", f"{api}/v1/vms")
        ],
        "cloud-init": {name: call("GET", f"{api}/v1/vms/{name}/cloud-init") for name in ("db1", "web1")},
        "vm export": tomllib.loads(cloud.run("vm", "export")),
        "network export": tomllib.loads(cloud.run("network", "export")),
        "images": [each for each in cloud.json("image", "list") if each["format"] != "built in"],
        "history of db1": pick(cloud.json("vm", "show", "db1"), "state", "generation", "moves"),
    }


def make(cloud):
    cloud.store()
    api = start_vms(cloud, [cloud.data / "pool-a", cloud.data / "pool-b"], cloud.data / "h1")
    cloud.run("network", "apply", cloud.file("networks.toml", NETWORKS), "--no-wait")
    create(cloud, "ticker", "clock", "--network", "backstage")
    wait_for_copies(cloud, 1)
    ticker = next(cloud.data.glob("pool-a/disks/clock-*.raw")).read_bytes()[:512]
    image = ticker.ljust(1 << 20, b"\0") + lines("image", 300_000).ljust(1 << 20, b"\0")
    cloud.qemu_img("convert", "-O", "qcow2", cloud.file("own.raw", image), cloud.folder / "own.qcow2")
    cloud.run("image", "import", cloud.folder / "own.qcow2", "--as", "own")
    for name, text in SEED.items():
        seed = cloud.file(f"seed/{name}", text).parent
    more = ["--disk", "3MiB", "--memory", "96MiB", "--priority", 50, "--network", "lan"]
    create(cloud, "own", "db1", "--cloud-init", seed, *more)
    boot(cloud, "db1", 1)
    cloud.run("vm", "restart", "db1", "--within", WITHIN)
    boot(cloud, "db1", 2)
    more = ["--cpus", 2, "--after", "db1", "--spread", "web", "--screen", "--network", "office"]
    create(cloud, "own", "web1", "--stopped", "--cloud-init", seed / "user-data", *more)
    wait_for_copies(cloud, 2)
    cloud.run("vm", "stop", "db1")
    seen = look(cloud, api)
    cloud.shut_down()  # clock is still to run
    disks = {}
    for name in ("clock", "db1"):
        one, other = (describe_disk(file.read_bytes()) for file in cloud.data.glob(f"pool-*/disks/{name}-*.raw"))
        same(one, other, (name, "the other copy"))
        disks[name] = one
    remove_logs(cloud)
    return {"seen": seen, "disks": disks, "image": sha(image[1 << 20 :])}


def check(cloud, expected):
    cloud.store()
    api = start_vms(cloud, [cloud.data / "pool-a", cloud.data / "pool-b"])
    # Release 0.2.0 kept its images as plain files, which the pool first stores.
    wait_for("the images are stored", lambda: all(each["format"] for each in cloud.json("image", "list")))
    same(expected["seen"], look(cloud, api))
    start_host(cloud, api, cloud.data / "h1")
    goes_on(cloud, "clock", expected["disks"]["clock"])  # by itself
    create(cloud, "own", "later")
    boot(cloud, "later", 1)
    place = cloud.folder / "backups"  # the way to all bytes of a disk
    cloud.run("backup", "run", place, "--vms", "db1", "--vms", "later", env=UNENCRYPTED)
    same(expected["disks"]["db1"], disk_of_backup(cloud, place, "db1"), ("the disk of db1",))
    disk_of_backup(cloud, place, "later")
    same(expected["image"], sha((cloud.folder / "fetched.raw").read_bytes()[1 << 20 :]), ("a new disk of the image",))
    cloud.run("vm", "start", "db1", "--within", WITHIN)
    goes_on(cloud, "db1", expected["disks"]["db1"])
    wait_for_copies(cloud, 3)
    cloud.shut_down()
    return f"{len(expected['seen']['vms'])} VMs, their networks and image; two guests count on, with two copies"

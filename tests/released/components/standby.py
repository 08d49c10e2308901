"""Two paired sites. The first has a VM with writes that its standby at the second site lacks.

The URLs of the API servers are part of the pairing, so their addresses are fixed.
"""

import copy
import shutil
import socket

from user_machine import OPEN_S, wait_for

from . import vms, volumes
from .common import WITHIN, call, lines, pick, same, sha

APIS = {"a": "127.93.0.1:17380", "b": "127.93.0.2:17380"}
SENT, UNSENT = lines("at both sites", 1 << 20), lines("at the first site", 1 << 17)


def take_turns():
    """Bind a port as a lock on the fixed addresses."""
    turn = socket.socket()
    wait_for("another run ends", lambda: turn.bind(("127.93.0.1", 14399)) or True, seconds=4 * OPEN_S)
    return turn


class Site:
    """A store, a storage server, a host and an API server."""

    def __init__(self, cloud, name, folder):
        self.cloud, self.api = copy.copy(cloud), f"http://{APIS[name]}"
        own, known = self.cloud, {*cloud.started}
        own.data, own.folder = folder, cloud.folder / f"site-{folder.name}"
        own.folder.mkdir(exist_ok=True)
        own.store()
        own.service("pool", "pool", "serve", "--data-dir", folder / "pool", "--listen", vms.address())
        own.ready(own.service("api", "vm", "serve", "--listen", APIS[name]), self.api)
        vms.start_host(own, self.api, folder / "h1")
        self.processes = [each for each in cloud.started if each not in known]

    def run(self, *words):
        return self.cloud.run("--api", self.api, "site", *words)

    def status(self):
        return call("GET", f"{self.api}/v1/site")

    def look(self):
        status = self.status()
        return {
            "settings": status["settings"],
            "items": [pick(item, "kind", "name", "role") for item in status["items"]],
            "vm": pick(call("GET", f"{self.api}/v1/vms/db"), "name", "uuid", "spec"),
        }

    def compare(self):
        wait_for("the sites are equal", lambda: self.run("compare", "db", "--within", "20s"))

    def continues(self, root, data):
        vms.goes_on(self.cloud, "db", root)
        self.cloud.run("vm", "stop", "db", "--force")
        same(
            sha(data), sha(volumes.read(self.cloud, "db", "--disk", "data")), (self.cloud.data.name, "the data volume")
        )

    def stop(self):
        for process in reversed(self.processes):
            self.cloud.stop(process)


def run_guest(site, number, content):
    site.cloud.run("vm", "start", "db", "--within", WITHIN)
    vms.boot(site.cloud, "db", number)
    volumes.overwrite(site.cloud, "db", "data", content)
    site.cloud.run("vm", "stop", "db")
    return vms.describe_disk(volumes.read(site.cloud, "db"))


def make(cloud):
    with take_turns():
        first, second = (Site(cloud, name, cloud.data / name) for name in "ab")
        token = wait_for("a token is issued", lambda: first.run("token", "--url", first.api)).strip()
        wait_for("the sites pair", lambda: second.run("pair", token, "--url", second.api, "--network", "front=back"))
        vms.create(
            first.cloud,
            "ticker",
            "db",
            "--disk",
            0,
            "--disk",
            "1MiB,name=data",
            "--network",
            "front",
            "--tag",
            "prod",
            "--stopped",
        )
        roots = {"sent": run_guest(first, 1, SENT)}
        first.run("set", "--bandwidth", "50MiB", "--lag-target", "1m")
        first.run("replicate", "--tag", "prod")
        first.compare()
        seen = {"b": second.look()}
        second.stop()
        roots["unsent"] = run_guest(first, 2, UNSENT)
        seen["a"] = first.look()
        first.stop()
    same(["primary", "standby"], [seen[name]["items"][0]["role"] for name in "ab"])
    vms.remove_logs(cloud)
    return {"seen": seen, "roots": roots}


def check(cloud, expected):
    shutil.copytree(cloud.data / "b", cloud.folder / "alone")
    with take_turns():
        alone = Site(cloud, "b", cloud.folder / "alone")
        same(expected["seen"]["b"], alone.look(), ("the second site",))
        alone.run("promote", "db", "--yes", "--within", WITHIN)
        alone.cloud.run("vm", "start", "db", "--within", WITHIN)
        alone.continues(expected["roots"]["sent"], SENT)
        alone.stop()

        first, second = (Site(cloud, name, cloud.data / name) for name in "ab")
        same(expected["seen"]["a"], first.look(), ("the first site",))
        first.compare()
        first.run("switchover", "db", "--yes", "--within", WITHIN)
        second.cloud.run("vm", "start", "db", "--within", WITHIN)
        second.continues(expected["roots"]["unsent"], UNSENT + SENT[len(UNSENT) :])
        for site in (first, second):
            site.stop()
    return "the standby is promoted without the first site; with it, the pairing holds and a switchover has every write"

"""A machine as `plasma cluster init` leaves it: server.toml, the authority, its certificate, the folders of its roles.

The address is part of certificate and store, so it stays. Paths in the file are put where the archive is unpacked.
"""

import contextlib
import os
import shutil
import socket
import ssl

from core.keys import b64
from user_machine import OPEN_S, PLASMA, Wrong, ask, wait_for

from plasmacloud.base.release_levels import LEVEL

from .common import CENTURY_DAYS, WITHIN, call, http, pick, same

ADDRESS, PLACE = "127.92.0.1", "/PLACE"
PASSWORD = "amber kettle walks north"
OWN_LINES = '\n[backup]\nevery = "24h"\nkeep = 3\n'


def take_turns():
    """Bind a port as a lock on the shared address."""
    turn = socket.socket()
    wait_for("another run ends", lambda: turn.bind((ADDRESS, 14399)) or True, seconds=240)
    return turn


def client(cloud, name):
    pki = cloud.data / "etc/pki"
    tls = ssl.create_default_context(cafile=pki / "ca.crt")
    tls.load_cert_chain(pki / f"{name}.crt", pki / f"{name}.key")
    return tls


def is_closed(cloud):
    """Since 0.3.0 the store admits only machines, and a person's certificate needs an older account of that name."""
    return cloud.release != "0.2.0"


def check_closed(cloud):
    anonymous = ssl.create_default_context(cafile=cloud.data / "etc/pki/ca.crt")
    same(401, http("GET", f"https://{ADDRESS}:7380/v1/vms", tls=anonymous)[0], ("the API without credentials",))
    call(
        "POST",
        f"https://{ADDRESS}:7370/v1/token",
        {"grant_type": "password", "username": "ann", "password": PASSWORD},
        tls=anonymous,
    )
    with contextlib.suppress(OSError):
        if (
            http("POST", f"https://{ADDRESS}:2379/v3/kv/range", {"key": b64("greeting")}, tls=client(cloud, "ann"))[0]
            == 200
        ):
            raise Wrong("the store admits a person's certificate")


def serve(cloud):
    server = cloud.start("server", [*PLASMA, "server"])
    wait_for(
        "the machine is ready",
        lambda: http("GET", f"https://{ADDRESS}:7350/readyz", tls=client(cloud, "ann"))[0] == 200,
        server,
        3 * OPEN_S,
    )
    return server


def stop(cloud, server):
    server.terminate()
    server.wait(2 * OPEN_S)
    cloud.stop(server)


def look(cloud):
    tls = client(cloud, "ann")
    at_store = client(cloud, "n1") if is_closed(cloud) else tls
    members = cloud.json("cluster", "members")
    return {
        "key": ask(f"https://{ADDRESS}:2379/v3/kv/range", {"key": b64("greeting")}, at_store)["kvs"],
        "vms": [pick(vm, "name", "uuid", "spec") for vm in call("GET", f"https://{ADDRESS}:7380/v1/vms", tls=tls)],
        "machines": [pick(each, "name", "address") for each in members],
    }


def take_links(folder):
    """They name absolute paths, which no archive should have."""
    links = {link: link.readlink() for link in sorted(folder.rglob("*")) if link.is_symlink()}
    for link in links:
        link.unlink()
    return {str(link.relative_to(folder)): str(to.relative_to(folder)) for link, to in links.items()}


def make(cloud):
    config, pki = cloud.data / "etc/server.toml", cloud.data / "etc/pki"
    os.environ["PLASMA_SERVER_CONFIG"] = str(config)
    cloud.run("pki", "init", pki, "--days", CENTURY_DAYS)
    with take_turns():
        words = [
            "--name",
            "n1",
            "--address",
            ADDRESS,
            "--data-dir",
            str(cloud.data / "var"),
            "--roles",
            "store,pool,host,api,identity,console",
        ]
        words += ["--admin", "ann", "--admin-password-file", str(cloud.file("password", PASSWORD))]
        server = cloud.start("init", [*PLASMA, "cluster", "init", *words])
        wait_for("the cloud runs", lambda: "The cloud runs" in server.log.read_text(), server, 3 * OPEN_S)
        cloud.run("pki", "issue", "ann", "--dir", pki, "--client", "--days", CENTURY_DAYS - 2)
        cloud.run("kv", "put", "greeting", "hello")
        cloud.run("vm", "create", "ticker", "t1", "--stopped")
        stop(cloud, server)
        # A machine's certificate lasts for a year. This one has to outlast that in an archive.
        cloud.run(
            "pki",
            "issue",
            "n1",
            "--dir",
            pki,
            "--host",
            ADDRESS,
            "--host",
            "127.0.0.1",
            "--host",
            "n1",
            "--renew",
            "--days",
            CENTURY_DAYS - 2,
        )
        config.write_text(config.read_text() + OWN_LINES)
        server = serve(cloud)
        seen = look(cloud)
        stop(cloud, server)
    config.write_text(config.read_text().replace(str(cloud.data), PLACE))
    shutil.rmtree(cloud.data / "var/server/log", ignore_errors=True)
    for log in cloud.data.rglob("*.log"):
        log.unlink()
    return {"seen": seen, "links": take_links(cloud.data)}


def check(cloud, expected):
    config, pki = cloud.data / "etc/server.toml", cloud.data / "etc/pki"
    config.write_text(config.read_text().replace(PLACE, str(cloud.data)))
    os.environ["PLASMA_SERVER_CONFIG"] = str(config)
    for link, to in expected["links"].items():
        (cloud.data / link).symlink_to(cloud.data / to)
    for key in pki.glob("*.key"):
        key.chmod(0o600)
    cloud.run("server", "--check")
    with take_turns():
        server = serve(cloud)
        try:
            same(expected["seen"], look(cloud))
            if is_closed(cloud):
                check_closed(cloud)
            name, *flags = ("ann", "--renew") if is_closed(cloud) else ("later",)
            cloud.run("pki", "issue", name, "--dir", pki, "--client", *flags)
            call("GET", f"https://{ADDRESS}:7380/v1/hosts/n1", tls=client(cloud, name))
            cloud.run("cluster", "token")
            cloud.run("vm", "start", "t1", "--within", WITHIN)
            wait_for("the level rises", lambda: cloud.json("cluster", "level")["level"] == LEVEL)
        finally:
            stop(cloud, server)
    return "all roles start from its file, its VM runs, and its authority signs"

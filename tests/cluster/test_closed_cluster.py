"""A new cluster needs credentials on every port, and a cluster configured by 0.2.0 is closed with one command."""

import contextlib
import http.client
import json
import re
import shutil
import socket
import ssl
import struct
import sys
import time
import urllib.request

import pytest
from three_machines import Cloud, empty_cloud

from plasmacloud.base import pki
from plasmacloud.base.process import ManagedProcess
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.machine_file import render

H1, H2 = "127.60.0.1", "127.60.0.2"
PAGES = {
    7350: ["/metrics", "/v1/roles", "/schema/openapi.json"],
    7360: ["/metrics", "/v1/vms", "/v1/vms/t1/cloud-init"],
    7370: ["/metrics", "/v1/users", "/schema/openapi.json"],
    7380: ["/metrics", "/v1/vms", "/v1/hosts", "/v1/events", "/schema/openapi.json"],
    7400: ["/metrics", "/api/v1/query?query=up"],
    9000: ["/metrics", "/"],
}
MACHINE_PORTS = [2379, 2380, 7390, 7401, 9001, 10809, 10810]

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]


def context(certificates, name):
    made = ssl.create_default_context(cafile=certificates / "ca.crt")
    if name:
        made.load_cert_chain(certificates / f"{name}.crt", certificates / f"{name}.key")
    return made


def get(certificates, port, path, name="", token="", method="GET"):
    connection = http.client.HTTPSConnection(H1, port, context=context(certificates, name), timeout=30)
    try:
        connection.request(method, path, headers={"Authorization": f"Bearer {token}"} if token else {})
        return connection.getresponse().status
    finally:
        connection.close()


def connect(certificates, port, name):
    """Open a TLS connection. TLS 1.2 has no handshake after which the client could still be refused."""
    plain, tls = socket.create_connection((H1, port), timeout=30), context(certificates, name)
    if port == 10809:
        plain.recv(18, socket.MSG_WAITALL)
        plain.sendall(struct.pack(">I8sII", 1, b"IHAVEOPT", 5, 0))  # NBD_OPT_STARTTLS
        plain.recv(20, socket.MSG_WAITALL)
    tls.maximum_version = ssl.TLSVersion.TLSv1_2
    return tls.wrap_socket(plain, server_hostname=H1)


def admitted(certificates, name):
    """Return the machine ports that serve a certificate."""
    found = []
    for port in MACHINE_PORTS:
        try:
            with connect(certificates, port, name) as connection:
                if port == 10809:  # This server finishes the handshake first, so ask for the list of exports.
                    connection.sendall(struct.pack(">8sII", b"IHAVEOPT", 3, 0))
                    if not connection.recv(1):
                        continue
                found.append(port)
        except OSError:
            pass
    return found


def succeed(cloud, *command, host="h1"):
    done = cloud.run(host, *command)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture
def cloud(tmp_path):
    with empty_cloud(tmp_path, loopback=True) as made:
        yield made


def test_a_new_cluster(cloud: Cloud, tmp_path):
    cloud.start("h1", "init", "--roles", "store,pool,host,api,identity,console,objects,metrics")
    cloud.until(lambda: "nothing is protected" in cloud.said("h1"), "first machine")
    own = tmp_path / "h1" / "pki"

    assert {(port, path): get(own, port, path) for port, paths in PAGES.items() for path in paths} == {
        (port, path): 403 if port == 9000 else 401 for port, paths in PAGES.items() for path in paths
    }
    assert {get(own, port, "/livez") for port in PAGES} == {200}
    assert {get(own, port, "/metrics", "h1") for port in PAGES if port != 7360} == {200}
    assert admitted(own, "") == []
    assert admitted(own, "h1") == MACHINE_PORTS

    # Root needs no login, and the printed password works.
    (tmp_path / "password").write_text(re.search(r"with the password (\S+)", cloud.said("h1"))[1])
    succeed(cloud, "iam", "user", "add", "dan", "--new-password-file", str(tmp_path / "password"))
    succeed(cloud, "pki", "issue", "dan", "--client", "--dir", str(own))
    assert admitted(own, "dan") == []
    as_dan = ("--cacert", f"{own}/ca.crt", "--cert", f"{own}/dan.crt", "--key", f"{own}/dan.key", "--timeout", "2s")
    assert "admits only its machines" in cloud.run("h1", "--endpoints", f"{H1}:2379", *as_dan, "kv", "get", "x").stderr
    readable = [(7380, "/v1/vms/t1"), (7350, "/metrics"), (7400, "/metrics")]

    def dan_gets(*wanted):
        deadline = time.monotonic() + 30  # Each service has its own copy of the IAM records.
        while (got := tuple(get(own, port, path, "dan") for port, path in readable)) != wanted:
            assert time.monotonic() < deadline, got
            time.sleep(0.2)

    dan_gets(403, 403, 403)
    succeed(cloud, "iam", "bind", "dan", "viewer", "*")
    dan_gets(404, 200, 200)
    succeed(cloud, "--endpoints", f"{H1}:2379", *as_dan[:-2], "vm", "list")  # The command turns to the API.
    assert get(own, 7380, "/v1/vms/t1", "dan", method="DELETE") == 403
    assert get(own, 7350, "/v1/certificate", "dan", method="POST") == 401
    token = succeed(cloud, "token", "create", "--user", "dan").strip()
    cloud.until(lambda: get(own, 7350, "/metrics", token=token) == 200, "scrape with a token")
    succeed(cloud, "iam", "user", "disable", "dan")
    dan_gets(401, 401, 401)

    # A machine has access from joining until leaving.
    cloud.start("h2", "join", re.findall(r"plasma cluster join (\S+)", cloud.said("h1"))[0], "--roles", "store")
    cloud.until(lambda: "has joined the cluster" in cloud.said("h2"), "second machine")
    stolen = shutil.copytree(tmp_path / "h2" / "pki", tmp_path / "stolen")
    assert admitted(stolen, "h2") == MACHINE_PORTS
    assert get(stolen, 7380, "/v1/vms", "h2") == 200
    store = http.client.HTTPSConnection(H1, 2379, context=context(stolen, "h2"), timeout=100)
    with contextlib.closing(store):
        store.request("POST", "/v3/watch", json.dumps({"create_request": {"key": "eA=="}}))
        watch = store.getresponse()
        assert b"created" in watch.readline()
        succeed(cloud, "cluster", "leave", host="h2")
        cloud.until(lambda: admitted(stolen, "h2") == [], "refusal of the former machine")
        succeed(cloud, "kv", "put", "x", "secret")
        with pytest.raises((ConnectionError, ssl.SSLError, http.client.IncompleteRead)):
            watch.read(1)
    assert get(stolen, 7380, "/v1/vms", "h2") == 401
    assert not list((tmp_path / "h2").glob("*/ca.key"))

    def is_scraped():
        with urllib.request.urlopen(f"https://{H1}:7350/metrics", context=context(own, "h1"), timeout=30) as page:
            samples = [line for line in page.read().decode().splitlines() if not line.startswith("plasma_role_")]
        return all(f'role="{role}"' in "".join(samples) for role in ("store", "api", "identity", "objects", "metrics"))

    cloud.until(is_scraped, "metrics of all roles")
    assert "cluster close" not in cloud.run("h1", "doctor").stdout


def test_a_cluster_without_a_roster_is_closed_while_its_guest_runs(cloud: Cloud, tmp_path):
    own = tmp_path / "h1" / "pki"
    pki.init_authority(own)
    pki.issue(own, "h1", [H1])
    pki.issue(own, "dan", client_only=True)
    machine = MachineConfig(name="h1", address=H1, data_dir=str(tmp_path / "h1" / "data"), pki=str(own))
    roles = {"store": {"bootstrap": True}, "pool": {}, "host": {}, "api": {}, "console": {}}
    (tmp_path / "h1" / "server.toml").write_text(render(machine, roles))
    argv = [sys.executable, "-m", "plasmacloud", "server"]
    server = ManagedProcess("h1", argv, log_path=tmp_path / "h1.log", env=cloud.environment("h1"))
    cloud.servers["h1"] = server
    server.start()
    cloud.until(lambda: cloud.said("h1").count("ready role=") == len(roles) + 1, "ready machine")
    succeed(cloud, "vm", "launch", "ticker", "t1")
    before = cloud.ask("h1", "vm", "show", "t1")
    assert get(own, 7380, "/v1/vms") == 200
    assert 2379 in admitted(own, "dan")
    advice = next(each for each in json.loads(cloud.run("h1", "-o", "json", "doctor").stdout) if "open" in each["says"])
    assert all(word in advice["says"] for word in ("console", "VM API", "/metrics", "store"))

    done = cloud.run("h1", *advice["command"].split()[1:])

    assert done.returncode == 0, done.stderr
    assert "with the password" in done.stderr
    assert [get(own, port, path) for port, path in [(7380, "/v1/vms"), (7360, "/v1/vms"), (7350, "/metrics")]] == [
        401
    ] * 3
    assert admitted(own, "dan") == []
    assert "cluster close" not in cloud.run("h1", "doctor").stdout
    after = cloud.ask("h1", "vm", "show", "t1")
    assert (after["state"], after["generation"]) == ("running", before["generation"])

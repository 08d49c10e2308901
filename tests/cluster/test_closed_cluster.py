"""A new cluster needs credentials on every port, and a cluster configured by 0.2.0 is closed with one command."""

import contextlib
import http.client
import json
import re
import shutil
import socket
import ssl
import struct
import urllib.request

import pytest

from plasmacloud.base import pki
from plasmacloud.sandbox.cloud.installation import install
from plasmacloud.sandbox.cloud.plan import roles
from support.cloud import Cloud, cloud_timeout
from support.wait import DEADLINE_S

PAGES = {
    7350: ["/metrics", "/v1/roles", "/schema/openapi.json"],
    7360: ["/metrics", "/v1/vms", "/v1/vms/t1/cloud-init"],
    7370: ["/metrics", "/v1/users", "/schema/openapi.json"],
    7380: ["/metrics", "/v1/vms", "/v1/hosts", "/v1/events", "/schema/openapi.json"],
    7400: ["/metrics", "/api/v1/query?query=up"],
    9000: ["/metrics", "/"],
}
MACHINE_PORTS = [2379, 2380, 7390, 7401, 9001, 10809, 10810]

pytestmark = [pytest.mark.extended, cloud_timeout]


def context(certificates, name):
    tls = ssl.create_default_context(cafile=certificates / "ca.crt")
    if name:
        tls.load_cert_chain(certificates / f"{name}.crt", certificates / f"{name}.key")
    return tls


def get(address, certificates, port, path, name="", token="", method="GET"):
    connection = http.client.HTTPSConnection(address, port, context=context(certificates, name), timeout=DEADLINE_S)
    try:
        connection.request(method, path, headers={"Authorization": f"Bearer {token}"} if token else {})
        return connection.getresponse().status
    finally:
        connection.close()


def connect(address, certificates, port, name):
    """Open a TLS connection. TLS 1.2 has no handshake after which the client could still be refused."""
    plain, tls = socket.create_connection((address, port), timeout=DEADLINE_S), context(certificates, name)
    if port == 10809:
        plain.recv(18, socket.MSG_WAITALL)
        plain.sendall(struct.pack(">I8sII", 1, b"IHAVEOPT", 5, 0))  # NBD_OPT_STARTTLS
        plain.recv(20, socket.MSG_WAITALL)
    tls.maximum_version = ssl.TLSVersion.TLSv1_2
    return tls.wrap_socket(plain, server_hostname=address)


def admitted(address, certificates, name):
    """Return the machine ports that serve a certificate."""
    ports = []
    for port in MACHINE_PORTS:
        try:
            with connect(address, certificates, port, name) as connection:
                if port == 10809:  # This server finishes the handshake first, so ask for the list of exports.
                    connection.sendall(struct.pack(">8sII", b"IHAVEOPT", 3, 0))
                    if not connection.recv(1):
                        continue
                ports.append(port)
        except OSError:
            pass
    return ports


@pytest.fixture
def cloud(tmp_path):
    first = roles("store", "pool", "host", "api", "identity", "console", "objects", "metrics")
    with Cloud(tmp_path, {"h1": first, "h2": roles("store")}) as cloud:
        yield cloud


@pytest.fixture
def open_cloud(tmp_path):
    """Return a machine that was configured by hand, with TLS but with no roster and no record in the store."""
    with Cloud(tmp_path, {"h1": roles("store", "pool", "host", "api", "console")}, closed=False) as cloud:
        install(cloud.plan, bootstrap=True)
        cloud.servers["h1"].start()
        cloud.wait_until(lambda: not cloud.servers["h1"].problems(), "the machine is ready")
        yield cloud


def test_a_new_cluster_admits_only_its_current_machines_and_authorized_users(cloud, tmp_path):
    join_tokens = cloud.init("h1")
    plasma, address, own = cloud.on("h1"), cloud.machines["h1"].address, cloud.machines["h1"].pki

    assert {(port, path): get(address, own, port, path) for port, paths in PAGES.items() for path in paths} == {
        (port, path): 403 if port == 9000 else 401 for port, paths in PAGES.items() for path in paths
    }
    assert {get(address, own, port, "/livez") for port in PAGES} == {200}
    assert {get(address, own, port, "/metrics", "h1") for port in PAGES if port != 7360} == {200}
    assert admitted(address, own, "") == []
    assert admitted(address, own, "h1") == MACHINE_PORTS

    # Root needs no login, and the printed password works.
    (tmp_path / "password").write_text(re.search(r"with the password (\S+)", cloud.log("h1"))[1])
    plasma.ok("iam", "user", "create", "dan", "--new-password-file", str(tmp_path / "password"))
    plasma.ok("pki", "issue", "dan", "--client", "--dir", str(own))
    assert admitted(address, own, "dan") == []
    as_dan = ("--cacert", f"{own}/ca.crt", "--cert", f"{own}/dan.crt", "--key", f"{own}/dan.key")
    assert "admits only its machines" in plasma("--endpoints", f"{address}:2379", *as_dan, "kv", "get", "x").stderr
    readable = [(7380, "/v1/vms/t1"), (7350, "/metrics"), (7400, "/metrics")]

    def dan_gets(*wanted):
        """Wait for these statuses, because each service has its own copy of the IAM records."""
        cloud.wait_until(lambda: tuple(get(address, own, *page, "dan") for page in readable) == wanted, str(wanted))

    dan_gets(403, 403, 403)
    plasma.ok("iam", "bind", "dan", "viewer", "*")
    dan_gets(404, 200, 200)
    plasma.ok("--endpoints", f"{address}:2379", *as_dan, "vm", "list")  # The command turns to the API.
    assert get(address, own, 7380, "/v1/vms/t1", "dan", method="DELETE") == 403
    assert get(address, own, 7350, "/v1/certificate", "dan", method="POST") == 401
    token = plasma.ok("token", "create", "--user", "dan").strip()
    cloud.wait_until(lambda: get(address, own, 7350, "/metrics", token=token) == 200, "scrape with a token")
    plasma.ok("iam", "user", "disable", "dan")
    dan_gets(401, 401, 401)

    # A machine has access from joining until leaving.
    cloud.join(h2=join_tokens[0])
    former = shutil.copytree(cloud.machines["h2"].pki, tmp_path / "former")
    assert admitted(address, former, "h2") == MACHINE_PORTS
    assert get(address, former, 7380, "/v1/vms", "h2") == 200
    store = http.client.HTTPSConnection(address, 2379, context=context(former, "h2"), timeout=DEADLINE_S)
    with contextlib.closing(store):
        store.request("POST", "/v3/watch", json.dumps({"create_request": {"key": "eA=="}}))
        watch = store.getresponse()
        assert b"created" in watch.readline()
        cloud.on("h2").ok("cluster", "leave")
        cloud.wait_until(lambda: admitted(address, former, "h2") == [], "refusal of the former machine")
        plasma.ok("kv", "put", "x", "secret")
        with pytest.raises((ConnectionError, ssl.SSLError, http.client.IncompleteRead)):
            watch.read(1)
    cloud.wait_until(lambda: get(address, former, 7380, "/v1/vms", "h2") == 401, "the API has read the new roster")
    assert not list((tmp_path / "h2").rglob("ca.key"))

    def is_scraped():
        with urllib.request.urlopen(
            f"https://{address}:7350/metrics", context=context(own, "h1"), timeout=DEADLINE_S
        ) as page:
            samples = [line for line in page.read().decode().splitlines() if not line.startswith("plasma_role_")]
        return all(f'role="{role}"' in "".join(samples) for role in ("store", "api", "identity", "objects", "metrics"))

    cloud.wait_until(is_scraped, "metrics of all roles")
    assert "cluster close" not in plasma("doctor").stdout


@pytest.mark.real_starts  # Closing reloads the configuration.
def test_an_open_cluster_is_closed_while_its_guest_keeps_running(open_cloud):
    plasma, address, own = open_cloud.on("h1"), open_cloud.machines["h1"].address, open_cloud.machines["h1"].pki
    pki.issue(own, "dan", client_only=True)
    plasma.ok("vm", "create", "ticker", "t1")
    before = plasma.json("vm", "show", "t1")
    assert get(address, own, 7380, "/v1/vms") == 200
    assert 2379 in admitted(address, own, "dan")

    def names_every_opening():
        """The machine publishes its roles periodically, so the doctor may not know the latest one yet."""
        advice = {each["command"]: each["says"] for each in json.loads(plasma("-o", "json", "doctor").stdout)}
        openings = advice.get("plasma cluster close", "")
        return all(word in openings for word in ("console", "VM API", "/metrics", "store"))

    open_cloud.wait_until(names_every_opening, "the doctor names every opening")

    done = plasma("cluster", "close")

    assert done.exit_code == 0, done.stderr
    assert "with the password" in done.stderr
    assert [
        get(address, own, port, path) for port, path in [(7380, "/v1/vms"), (7360, "/v1/vms"), (7350, "/metrics")]
    ] == [401] * 3
    assert admitted(address, own, "dan") == []
    assert "cluster close" not in plasma("doctor").stdout
    after = plasma.json("vm", "show", "t1")
    assert (after["state"], after["generation"]) == ("running", before["generation"])

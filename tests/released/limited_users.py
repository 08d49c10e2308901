"""Services work with store users that may read only some folders of /plasmacloud/, as the manual promises."""

import os

from components import catalog, vms
from components.common import address, lines, same
from components.objects import DOCUMENTS
from user_machine import wait_for

_VM_FOLDERS = (
    "backup",
    "cluster",
    "ec2",
    "iam",
    "network-incarnations",
    "notices",
    "projects",
    "servers",
    "tasks",
    "vmc",
    "vnet",
)
PREFIXES = {
    "vms": [*(f"/plasmacloud/{name}/" for name in _VM_FOLDERS), "vmc-controller/"],
    "objects": [
        *(f"/plasmacloud/{name}/" for name in ("backup", "cluster", "iam", "projects", "s3", "servers", "vmc")),
        "/lightningstor/",
    ],
}


def act_as(cloud, user):
    pki = cloud.data / "pki"
    os.environ.update(PLASMA_CACERT=f"{pki}/ca.crt", PLASMA_CERT=f"{pki}/{user}.crt", PLASMA_KEY=f"{pki}/{user}.key")


def start_store(cloud):
    pki, cloud.endpoint = cloud.data / "pki", address()
    cloud.run("pki", "init", pki)
    for name in ("n1", "root", *PREFIXES):
        cloud.run("pki", "issue", name, "--dir", pki, "--host", "127.0.0.1")
    places = "--data-dir", cloud.data / "store", "--listen-client", cloud.endpoint, "--listen-peer", address()
    store = cloud.serve("n1", *places, "--tls", pki, "--client-auth", "--election-timeout", "3s")
    act_as(cloud, "root")
    wait_for("the store serves", lambda: [cloud.run("chainfire", "role", "list")], store)
    for name, prefixes in PREFIXES.items():
        cloud.run("chainfire", "role", "add", name)
        for prefix in prefixes:
            cloud.run("chainfire", "role", "grant", name, "readwrite", prefix, "--prefix")
        cloud.run("chainfire", "user", "add", name, "--no-password")
        cloud.run("chainfire", "user", "grant", name, name)
    cloud.run("chainfire", "auth", "enable", "--new-password-file", cloud.file("password", "amber kettle walks north"))


def check(cloud):
    start_store(cloud)

    act_as(cloud, "vms")
    vms.start_vms(cloud, [cloud.data / "pool"], cloud.data / "h1")
    vms.create(cloud, "ticker", "db")
    vms.boot(cloud, "db", 1)
    cloud.run("vm", "snapshot", "create", "db", "first")
    cloud.run("vm", "stop", "db", "--force")

    act_as(cloud, "objects")
    s3 = catalog.start(cloud, cloud.data / "disk")
    catalog.add_user(cloud)
    wait_for("a bucket is created", lambda: s3.do("PUT", "/photos"))
    s3.do("PUT", "/photos", {"versioning": ""}, DOCUMENTS["versions", "versioning"].encode())
    s3.do("PUT", "/photos/a", body=lines("a", 70_000))
    s3.do("PUT", "/photos/a", headers={"x-amz-copy-source": "/photos/a", "x-amz-metadata-directive": "REPLACE"})

    logged = (line for server in cloud.started[1:] for line in server.log.read_text().splitlines())
    same([], [line for line in logged if "permission denied" in line], ("the refusals of the store",))

"""ChainFire with leases, users and roles: the data directory of a killed member, and a snapshot."""

from core.keys import b64
from user_machine import Wrong

from .common import address, call, http, same, without

PASSWORDS = {"root": "root's password", "ann": "pässword of ann", "bob": "the second one of bob"}
CENTURY_S = 3_153_600_000


def ask(cloud, path, body=None, token=None):
    return call("POST", f"{cloud.url}/v3/{path}", body or {}, {"authorization": token} if token else {})


def log_in(cloud, user):
    return ask(cloud, "auth/authenticate", {"name": user, "password": PASSWORDS[user]})["token"]


def look(cloud):
    root = log_in(cloud, "root")

    def get(path, **body):
        return without(ask(cloud, path, body, root), "header")

    def may(user, path, key):
        body = {"key": b64(key)}
        if path == "kv/put":  # judged like a write, and writes nothing
            never = {"key": b64(key), "target": "VERSION", "version": -1}
            path, body = "kv/txn", {"compare": [never], "success": [{"requestPut": body}]}
        return http("POST", f"{cloud.url}/v3/{path}", body, {"authorization": tokens[user]})[0] == 200

    tokens = {user: log_in(cloud, user) for user in ("ann", "bob")}
    leases = [get("lease/timetolive", ID=each["ID"], keys=True) for each in get("lease/leases")["leases"]]
    if any(int(lease.pop("TTL")) <= 0 for lease in leases):
        raise Wrong("a lease has no time left")
    keys = ("/jobs/1", "/config/a", "/config/z", "/single", "/taken-back")
    old_password = {"name": "bob", "password": "the first one"}
    return {
        "keys": get("kv/range", key=b64(b"\0"), range_end=b64(b"\0"))["kvs"],
        "leases": sorted(({**each, "keys": sorted(each.get("keys", []))} for each in leases), key=lambda e: e["ID"]),
        "users": [[name, get("auth/user/get", name=name)] for name in get("auth/user/list")["users"]],
        "roles": [[name, get("auth/role/get", role=name)] for name in get("auth/role/list")["roles"]],
        "may": {f"{u} {p} {k}": may(u, p, k) for u in tokens for p in ("kv/range", "kv/put") for k in keys},
        "nobody may read": http("POST", f"{cloud.url}/v3/kv/range", {"key": b64("/single")})[0] == 200,
        "an old password works": http("POST", f"{cloud.url}/v3/auth/authenticate", old_password)[0] == 200,
    }


def make(cloud):
    token = None

    def do(path, **body):
        return ask(cloud, path, body, token)

    def put(key, value, lease=0):
        do("kv/put", key=b64(key), value=b64(value), lease=lease)

    def permit(role, kind, key, end=""):
        do("auth/role/grant", name=role, perm={"permType": kind, "key": b64(key), "range_end": b64(end)})

    member = cloud.store()
    for number, seconds in ((1, CENTURY_S), (2, 3600), (3, 86400), (2**63 - 1, 7200)):
        do("lease/grant", ID=str(number), TTL=seconds)
        put(f"/jobs/{number}", f"of lease {number}", str(number))
    for key in ("/config/a", "/config/z", "/single", "/taken-back"):
        put(key, f"value of {key}")
    for name in ("root", "jobs", "readers", "gone"):
        do("auth/role/add", name=name)
    permit("jobs", "READWRITE", "/jobs/", "/jobs0")
    permit("jobs", "WRITE", "/single")
    permit("readers", "READ", "/config/", "/config/m")
    permit("readers", "READ", "/taken-back")
    for name, password in {**PASSWORDS, "bob": "the first one", "gone": "whatever"}.items():
        do("auth/user/add", name=name, password=password)
    do("auth/user/add", name="machine", options={"no_password": True})
    for user, role in (("root", "root"), ("ann", "jobs"), ("ann", "readers"), ("bob", "gone"), ("machine", "jobs")):
        do("auth/user/grant", user=user, role=role)
    do("auth/enable")
    cloud.stop(member)

    member = cloud.store()
    token = log_in(cloud, "root")
    do("lease/grant", ID=4, TTL=600)
    do("lease/grant", ID=5, TTL=900)  # without keys
    put("/jobs/4", "of lease 4", 4)
    put("/jobs/2", "moved to lease 1", 1)
    do("lease/revoke", ID=3)
    do("auth/user/changepw", name="bob", password=PASSWORDS["bob"])
    do("auth/user/grant", user="bob", role="readers")
    do("auth/role/revoke", role="readers", key=b64("/taken-back"))
    do("auth/role/delete", role="gone")
    do("auth/user/delete", name="gone")
    seen = look(cloud)
    as_root = {"PLASMA_USER": "root", "PLASMA_PASSWORD": PASSWORDS["root"]}
    cloud.run("chainfire", "snapshot", "save", cloud.data / "store.snapshot", env=as_root)
    cloud.kill(member)
    return {"seen": seen}


def check(cloud, expected):
    restored, peer = cloud.folder / "restored", address()
    flags = ["--name", "r1", "--data-dir", restored, "--listen-peer", peer, "--cluster-token", "again"]
    cloud.run("chainfire", "snapshot", "restore", cloud.data / "store.snapshot", *flags)
    for what, flags in (("folder", ()), ("snapshot", (restored, "r1", peer))):
        member = cloud.store(*flags)
        same(expected["seen"], look(cloud), (what,))
        root = log_in(cloud, "root")
        ask(cloud, "lease/revoke", {"ID": 1}, root)
        left = ask(cloud, "kv/range", {"key": b64("/jobs/"), "range_end": b64("/jobs0")}, root)["count"]
        same("2", left, (what, "keys in /jobs/ when lease 1 is revoked"))
        cloud.stop(member)
    return (
        ", ".join(f"{len(expected['seen'][name])} {name}" for name in ("keys", "leases", "users", "roles")) + "; twice"
    )
